from sheepfs.admin.backup.vms.saved import *

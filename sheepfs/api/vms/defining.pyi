from sheepfs.admin.backup.vms.defining import *

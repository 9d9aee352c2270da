from sheepfs.admin.backup.vms.listing import *

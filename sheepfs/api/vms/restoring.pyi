from sheepfs.admin.backup.vms.restoring import *

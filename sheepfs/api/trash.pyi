from sheepfs.admin.disks.trash import *

from sheepfs.admin.disks.open_vdi import *

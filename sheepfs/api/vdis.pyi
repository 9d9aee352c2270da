from sheepfs.admin.disks.vdis import *

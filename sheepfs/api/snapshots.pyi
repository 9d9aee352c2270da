from sheepfs.admin.disks.snapshots import *

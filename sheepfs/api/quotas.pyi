from sheepfs.admin.disks.quotas import *

from sheepfs.admin.transfer.images import *

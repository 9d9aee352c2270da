from sheepfs.admin.transfer.backup import *

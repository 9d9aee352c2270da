from sheepfs.admin.backup.targets.sending import *

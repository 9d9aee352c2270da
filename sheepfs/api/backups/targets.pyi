from sheepfs.admin.backup.targets.targets import *

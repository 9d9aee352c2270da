from sheepfs.admin.backup.targets.verifying import *

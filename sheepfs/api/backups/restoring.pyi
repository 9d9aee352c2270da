from sheepfs.admin.backup.targets.restoring import *

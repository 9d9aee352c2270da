from sheepfs.admin.backup.targets.pruning import *

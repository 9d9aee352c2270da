from sheepfs.admin.repair.damage import *

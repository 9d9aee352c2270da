from sheepfs.admin.health.mutes import *

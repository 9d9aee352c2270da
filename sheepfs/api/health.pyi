from sheepfs.admin.health.health import *

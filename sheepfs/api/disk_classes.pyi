from sheepfs.admin.nodes.disk_classes import *

from sheepfs.admin.nodes.classes import *

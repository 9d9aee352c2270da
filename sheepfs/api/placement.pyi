from sheepfs.admin.nodes.placement import *

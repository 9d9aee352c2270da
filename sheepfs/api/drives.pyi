from sheepfs.admin.nodes.drives import *

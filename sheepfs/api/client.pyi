from sheepfs.admin.base.client import *

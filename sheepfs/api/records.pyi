from sheepfs.admin.base.records import *

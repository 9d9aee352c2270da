from sheepfs.admin.backup.schedules.manage import *

from sheepfs.admin.backup.schedules.status import *

from sheepfs.admin.health.alerts.status import *

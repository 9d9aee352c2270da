from sheepfs.api.blocking import Connection as Connection
from sheepfs.api.blocking import Snapshot as Snapshot
from sheepfs.api.blocking import Vdi as Vdi
from sheepfs.api.blocking import connect as connect
from sheepfs.api.classes import HotClass as HotClass
from sheepfs.api.cold_pools import ColdPoolInfo as ColdPoolInfo
from sheepfs.api.cold_pools import ColdStatus as ColdStatus
from sheepfs.api.cold_pools import Packing as Packing
from sheepfs.api.connection import connect_async as connect_async
from sheepfs.api.health import Health as Health
from sheepfs.api.nodes import NodeStatus as NodeStatus
from sheepfs.api.records import ColdSpace as ColdSpace
from sheepfs.api.records import Deleted as Deleted
from sheepfs.api.records import Protection as Protection
from sheepfs.api.records import SnapshotInfo as SnapshotInfo
from sheepfs.api.records import SpaceUsed as SpaceUsed
from sheepfs.api.records import TrashItem as TrashItem
from sheepfs.api.records import Unlocked as Unlocked
from sheepfs.api.records import VdiCold as VdiCold
from sheepfs.api.records import VdiColdPolicy as VdiColdPolicy
from sheepfs.api.records import VdiInfo as VdiInfo
from sheepfs.api.vdi_file import VdiFile as VdiFile
from sheepfs.core.errors import ErrorCode as ErrorCode
from sheepfs.core.errors import FileError as FileError
from sheepfs.core.errors import SheepError as SheepError

__version__: str

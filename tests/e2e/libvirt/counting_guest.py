"""A guest that is only a boot sector, and so costs almost nothing to emulate.

Once a second it raises a counter on its disk, and then sends the counter to its serial port.
"""

import subprocess
from array import array

CONSOLE = "/var/log/libvirt/vm1.console"
NVRAM = "/var/lib/libvirt/qemu/nvram/vm1_VARS.fd"
"""libvirt takes the BIOS for UEFI, and this file for its variables. No start works without it."""
# The BIOS cannot flush. With `directsync`, QEMU flushes each write.
DOMAIN = f"""
<domain type="qemu">
  <name>vm1</name>
  <memory unit="MiB">16</memory>
  <os>
    <type arch="x86_64" machine="pc">hvm</type>
    <loader readonly="yes" type="pflash">/usr/share/seabios/bios-256k.bin</loader>
    <nvram>{NVRAM}</nvram>
  </os>
  <features><acpi/></features>
  <devices>
    <controller type="usb" model="none"/>
    <memballoon model="none"/>
    <disk type="file" device="disk">
      <driver name="qemu" type="raw" cache="directsync"/>
      <source file="/mnt/vdis/vm1.raw"/>
      <target dev="vda" bus="virtio"/>
    </disk>
    <serial type="file"><source path="{CONSOLE}" append="on"/></serial>
    <tpm model="tpm-tis"><backend type="emulator" version="2.0" persistent_state="yes"/></tpm>
  </devices>
</domain>
"""
_SOURCE = """
        .code16
        .set COUNTER, 0x8000
        xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        sti
count:  mov $0x0201, %ax    # Read one sector.
        call disk
        incw COUNTER
        mov $0x0301, %ax    # Write it back.
        call disk
        mov $0x3f8, %dx     # The serial port.
        mov $COUNTER, %si
        outsb
        outsb
        mov $18, %cx        # Timer ticks in a second.
rest:   hlt
        loop rest
        jmp count
disk:   mov $COUNTER, %bx
        mov $2, %cx         # The second sector
        mov $0x80, %dx      # of the first disk.
        int $0x13
        jc failed
        ret
failed: hlt
        jmp failed
        .org 510
        .word 0xaa55
"""


def write_boot_sector(path):
    subprocess.run(["as", "-o", path], input=_SOURCE, text=True, check=True)
    subprocess.run(["objcopy", "-O", "binary", "-j", ".text", path], check=True)


def commits(host):
    """Return the counters that the guest has committed while it ran on a host."""
    console = host.root / CONSOLE.lstrip("/")
    data = console.read_bytes() if console.exists() else b""
    return list(array("H", data[: len(data) // 2 * 2]))

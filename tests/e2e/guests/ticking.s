# A disk that boots from its first sector, for hosts too slow to emulate Linux.
# Each second it raises the number in its second sector, writes that, and then prints it.
# SeaBIOS negotiates no write cache with virtio, so QEMU flushes each write.

.code16
.set SECTOR, 0x8000
.set LAST_DIGIT, SECTOR + 10
.set LENGTH, 12
.set SERIAL_PORT, 0x3f8
.set TIMER_HZ, 18

    xor %ax, %ax
    mov %ax, %ds
    mov %ax, %es
    sti
    mov $0x02, %ah              # Read.
    call transfer

print:
    mov $SECTOR, %si
    mov $LENGTH, %cx
    mov $SERIAL_PORT, %dx
    rep outsb

    mov $TIMER_HZ, %cx
pause:
    hlt
    loop pause

    mov $LAST_DIGIT, %si
raise:
    incb (%si)
    cmpb $'9', (%si)
    jbe store
    movb $'0', (%si)
    dec %si
    jmp raise

store:
    mov $0x03, %ah              # Write.
    call transfer
    jmp print

transfer:
    mov $1, %al                 # One sector:
    mov $2, %cx                 # the second,
    mov $0x80, %dx              # of the first disk.
    mov $SECTOR, %bx
    int $0x13
    jc failed
    ret

failed:
    cli
    hlt

.org 510
.word 0xaa55
.ascii "TICK 000000\n"

/* Lets a read of block_reads.c bypass the page cache, unless its data is there or was read before.
 *
 * Filling the cache, and evicting other pages for that, costs more than the read itself. Most
 * data is read only once, because the guest has a cache too. So data enters the page cache at its
 * second read, as in the 2Q algorithm.
 *
 * Always holds: this only chooses how to read. Both ways return the same bytes.
 */
#include <fcntl.h>
#include <stdio.h>

/* In blocks. For a shorter read, looking into the cache costs as much as filling it. */
#define SHORTEST_DIRECT_RUN 8
#define DIRECT_BUFFERS 64
#define DIRECT_BUFFER_BYTES ((size_t)LONGEST_RUN * BLOCK)
#define HUGE_PAGE ((size_t)2 << 20)
#define DIRECT_MAPPING_BYTES (HUGE_PAGE + DIRECT_BUFFERS * DIRECT_BUFFER_BYTES)

typedef struct {
    uint32_t *recent; /* A hash table with a tag for each recent read. A new tag replaces an old one. */
    size_t recent_count;
    char *mapping; /* Has the buffers, because direct reads need aligned memory. */
    uint64_t used; /* A bit for each buffer that the kernel may write to. */
} ColdReads;

/* If no reads are to be `remembered`, all use the page cache. Returns -1 and sets errno if it fails. */
static int set_up_cold_reads(ColdReads *cold, size_t remembered) {
    if (!remembered) return 0;
    if (!(cold->recent = calloc(remembered, sizeof *cold->recent))) return -1;
    cold->recent_count = remembered;
    char *mapping = mmap(NULL, DIRECT_MAPPING_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (mapping == MAP_FAILED) return -1;
    /* A direct read pins each page, and describes each one to the drive. */
    madvise(mapping, DIRECT_MAPPING_BYTES, MADV_HUGEPAGE);
    cold->mapping = mapping;
    return 0;
}

static void end_cold_reads(ColdReads *cold) {
    free(cold->recent);
    if (cold->mapping && !cold->used) munmap(cold->mapping, DIRECT_MAPPING_BYTES);
}

static char *direct_buffer(const ColdReads *cold, int number) {
    char *first = cold->mapping + -(uintptr_t)cold->mapping % HUGE_PAGE;
    return first + (size_t)number * DIRECT_BUFFER_BYTES;
}

/* Returns the lowest free number, so that a light load touches little memory. */
static int8_t take_direct_buffer(ColdReads *cold) {
    int number = __builtin_ctzll(~cold->used);
    cold->used |= UINT64_C(1) << number;
    return (int8_t)number;
}

static void free_direct_buffer(ColdReads *cold, int number) { cold->used &= ~(UINT64_C(1) << number); }

/* Remembers a read, and returns whether a recent one began at the same place. */
static int is_repeated(ColdReads *cold, int fd, uint32_t offset) {
    uint64_t place = (uint64_t)fd << 32 | offset, hash = XXH3_64bits(&place, sizeof place);
    uint32_t tag = (uint32_t)(hash >> 32) | 1, *entry = &cold->recent[(uint32_t)hash % cold->recent_count];
    int was_there = *entry == tag;
    *entry = tag;
    return was_there;
}

/* Returns whether the page cache is known to lack a part of a range. A read with RWF_NOWAIT could
 * not tell that without starting to fill the cache. */
static int is_uncached(int fd, size_t offset, size_t size) {
    unsigned char found[LONGEST_RUN + 1]; /* No page is smaller than a block. */
    size_t page = (size_t)getpagesize(), skip = offset % page;
    void *mapped = mmap(NULL, skip + size, PROT_NONE, MAP_SHARED, fd, (off_t)(offset - skip));
    if (mapped == MAP_FAILED) return 0;
    int lacks_a_page = 0;
    if (mincore(mapped, skip + size, found) == 0)
        for (size_t i = 0; i * page < skip + size; i++) lacks_a_page |= !(found[i] & 1);
    munmap(mapped, skip + size);
    return lacks_a_page;
}

/* Returns a new descriptor for a direct read, for which a buffer is free. -1: use the page cache. */
static int open_if_cold(ColdReads *cold, int fd, uint32_t offset, size_t blocks) {
    if (!cold->mapping || blocks < SHORTEST_DIRECT_RUN || offset % BLOCK) return -1;
    if (is_repeated(cold, fd, offset) || cold->used == UINT64_MAX) return -1;
    char path[32];
    snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
    /* Not kept open: a large drive has thousands of segments. */
    int direct = open(path, O_RDONLY | O_DIRECT | O_NOATIME | O_CLOEXEC);
    if (direct < 0 || is_uncached(direct, offset, blocks * BLOCK)) return direct;
    close(direct);
    return -1;
}

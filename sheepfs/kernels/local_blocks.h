/* Reads ranges of objects from a node's segments, by its view. See the twin, local_blocks.py.
 *
 * Always holds: the view may change at any moment, and may hold anything. What is taken from it is
 * copied first, and then checked against its bounds.
 */
#include <Python.h>
#include <xxhash.h>

#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <unistd.h>

#define BLOCK 4096
#define BLOCKS 1024
#define MOST_WANTED 16
#define MOST_RUNS 32
#define LONG_RUN 64

/* As in sheepfs/core/segment_view.py. */
enum { EPOCH, SPAN, WAYS = 4, ENTRY = 16, SLOT = 24, PLACED = 26, PAGE_SLOTS = 170 };
enum { BUSY = 4096, BUSY_SIZE = 1 << 18, SIZE = 56 << 20 };
#define TABLES (UINT64_C(1) << 48)
typedef struct {
    uint64_t oldest, table, buckets, ring, size;
} Shelf;
static const Shelf PAGES = {3, 1 << 16, 4093, 40 << 20, 16 << 20};
static const Shelf RECORDS = {2, 1 << 17, 100003, 8 << 20, 32 << 20};

typedef enum { DECLINED, COLD_PAGE, COLD, GOOD } Result;
typedef enum { CACHED, HINT, WAIT } Mode;
typedef struct {
    uint64_t address, checksum;
} Slot;
typedef struct {
    const char *content;
    uint64_t length, position, word;
} Entry;
typedef struct {
    const char *view;
    const uint64_t *files;
    uint64_t file_count, span, wanted[MOST_WANTED];
    unsigned wanted_count;
    int is_direct; /* Long runs are read past the page cache. */
} Node;
typedef struct {
    PyObject *key, *range, *data;
    char *bytes;
    size_t first, count, skip, length;
    Entry record;
    Slot *slots; /* One for each block, valid from the stage COLD on. */
    Result result;
} Row;
typedef struct Batch {
    struct Batch *next;
    PyObject *ranges;
    Node node;
    uint64_t epoch, number;
    size_t count;
    Row rows[];
} Batch;
/* The twin's `Node`. */
typedef struct {
    Py_buffer view, files;
    PyObject *wanted, *located;
    int lock;
} Open;

static size_t page_size;

static uint64_t word(const Node *node, uint64_t at) {
    return __atomic_load_n((const uint64_t *)node->view + at, __ATOMIC_ACQUIRE);
}

static int lasts(const Node *node, const Shelf *shelf, const Entry *entry) {
    __atomic_thread_fence(__ATOMIC_ACQUIRE);
    return word(node, entry->word) == entry->position && entry->position >= word(node, shelf->oldest);
}

static int find(const Node *node, const Shelf *shelf, uint64_t key, Entry *entry) {
    uint64_t bucket = shelf->table + key % shelf->buckets * 2 * WAYS, head[2];
    for (uint64_t at = bucket; at < bucket + WAYS; at++) {
        if (word(node, at) != key) continue;
        uint64_t position = word(node, at + WAYS), start = position % shelf->size + ENTRY;
        if (start > shelf->size) return 0;
        const char *content = node->view + shelf->ring + start;
        memcpy(head, content - ENTRY, ENTRY);
        *entry = (Entry){content, head[1], position, at + WAYS};
        int fits = head[1] <= BLOCK && start + head[1] <= shelf->size;
        return head[0] == key && fits && lasts(node, shelf, entry);
    }
    return 0;
}

static int is_cached(uintptr_t address, size_t size) {
    unsigned char found[BLOCKS + 1]; /* No page is smaller than a block. */
    size_t skip = address % page_size;
    if (mincore((void *)(address - skip), skip + size, found)) return 0;
    for (size_t i = 0; i * page_size < skip + size; i++)
        if (!(found[i] & 1)) return 0;
    return 1;
}

/* Returns 0 if it fails, as direct reads do on some file systems. */
static int read_directly(int fd, char *out, size_t size, size_t offset) {
    char path[32];
    snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
    /* Not kept open: a large drive has thousands of segments. */
    int direct = open(path, O_RDONLY | O_DIRECT | O_NOATIME | O_CLOEXEC);
    if (direct < 0) return 0;
    int is_read = pread(direct, out, size, (off_t)offset) == (ssize_t)size;
    close(direct);
    return is_read;
}

/* Reads blocks or a page with consecutive addresses. */
static Result load(Node *node, const Slot *slots, size_t count, Mode mode, char *out) {
    uint64_t address = slots->address, block = address % node->span;
    uint64_t file = address % TABLES / node->span * 2 + (address >= TABLES);
    if (file >= node->file_count || block + count > node->span) return DECLINED;
    for (size_t i = 0; i < count; i++)
        if (__atomic_load_n(node->view + BUSY + (address + i) % BUSY_SIZE, __ATOMIC_ACQUIRE))
            return DECLINED;
    uint64_t mapped = __atomic_load_n(&node->files[2 * file + 1], __ATOMIC_ACQUIRE);
    if (!mapped) {
        if (node->wanted_count < MOST_WANTED) node->wanted[node->wanted_count++] = file;
        return DECLINED;
    }
    int fd = (int)node->files[2 * file];
    size_t offset = block * BLOCK, size = count * BLOCK;
    int is_direct = node->is_direct && count >= LONG_RUN;
    if (mode == HINT && !is_direct) posix_fadvise(fd, (off_t)offset, (off_t)size, POSIX_FADV_WILLNEED);
    if (mode == HINT || (mode == CACHED && !is_cached(mapped + offset, size))) return COLD;
    int flags = mode == WAIT ? 0 : RWF_NOWAIT;
    int is_read = is_direct && mode == WAIT && read_directly(fd, out, size, offset);
    if (!is_read && preadv2(fd, &(struct iovec){out, size}, 1, (off_t)offset, flags) != (ssize_t)size)
        return mode == WAIT ? DECLINED : COLD;
    for (size_t i = 0; i < count; i++)
        if (XXH3_64bits(out + i * BLOCK, BLOCK) != slots[i].checksum) return DECLINED;
    return GOOD;
}

/* Fills those of the slots [start, end) of one page that the record does not have itself. */
static void take(const char *page, size_t start, size_t end, const char *is_own, Slot *slots) {
    for (size_t block = start; block < end; block++)
        if (!is_own[block]) memcpy(&slots[block], page + block % PAGE_SLOTS * SLOT, sizeof *slots);
}

static Result locate(Node *node, const Row *row, Mode mode, Slot *slots) {
    Slot pages[BLOCKS / PAGE_SLOTS + 1] = {0};
    char is_own[BLOCKS], page[BLOCK];
    size_t end = row->first + row->count;
    memset(is_own + row->first, 0, row->count);
    memset(slots + row->first, 0, row->count * sizeof *slots);
    for (size_t at = 0; at + PLACED <= row->record.length; at += PLACED) {
        const char *placed = row->record.content + at;
        const volatile unsigned char *digits = (const unsigned char *)placed;
        size_t number = digits[0] | (size_t)digits[1] << 8;
        if (number < BLOCKS) {
            memcpy(&slots[number], placed + 2, sizeof *slots);
            is_own[number] = 1;
        } else if (number - BLOCKS < sizeof pages / sizeof *pages)
            memcpy(&pages[number - BLOCKS], placed + 2, sizeof *pages);
    }
    Result located = GOOD;
    for (size_t start = row->first, stop; start < end; start = stop) {
        const Slot *named = &pages[start / PAGE_SLOTS];
        stop = Py_MIN(end, (start / PAGE_SLOTS + 1) * PAGE_SLOTS);
        if (!named->address || !memchr(is_own + start, 0, stop - start)) continue;
        Entry entry;
        if (find(node, &PAGES, named->address, &entry) && entry.length == BLOCK) {
            take(entry.content, start, stop, is_own, slots);
            if (lasts(node, &PAGES, &entry)) continue;
        }
        Result result = load(node, named, 1, mode, page);
        if (result == DECLINED) return DECLINED;
        if (result == GOOD) take(page, start, stop, is_own, slots);
        else located = COLD_PAGE; /* Go on, so that a hint reaches all pages of the row. */
    }
    return located;
}

static size_t count_runs(const Slot *slots, size_t count) {
    size_t runs = 0;
    for (size_t i = 0; i < count; i++)
        runs += slots[i].address && (!i || slots[i].address != slots[i - 1].address + 1);
    return runs;
}

static Result read_blocks(Node *node, const Row *row, Mode mode) {
    const Slot *slots = row->slots;
    Result result = GOOD;
    for (size_t at = 0, count; at < row->count; at += count) {
        uint64_t address = slots[at].address;
        count = 1;
        if (!address) {
            if (slots[at].checksum) return DECLINED;
            memset(row->bytes + at * BLOCK, 0, BLOCK);
            continue;
        }
        while (at + count < row->count && slots[at + count].address == address + count) count++;
        Result found = load(node, slots + at, count, mode, row->bytes + at * BLOCK);
        if (found != GOOD && (found == DECLINED || mode != HINT)) return found;
        result = Py_MIN(result, found);
    }
    return result;
}

static Result read_row(Batch *batch, const Row *row, Mode for_pages, Mode for_data) {
    if (row->result == COLD_PAGE) {
        Slot table[BLOCKS];
        Result located = locate(&batch->node, row, for_pages, table);
        if (located != GOOD) return located;
        memcpy(row->slots, table + row->first, row->count * sizeof *table);
    }
    size_t runs = count_runs(row->slots, row->count);
    if (for_data == HINT && runs > MOST_RUNS) return DECLINED;
    if (for_data == HINT && runs == 1 && batch->count == 1) return COLD;
    Result result = read_blocks(&batch->node, row, for_data);
    return result == COLD && runs > MOST_RUNS ? DECLINED : result;
}

/* Goes on with the rows that have got as far as `stage`. */
static void advance(Batch *batch, Result stage, Mode pages, Mode data) {
    for (size_t i = 0; i < batch->count; i++) {
        /* Who waits for the last one first is mostly woken only once. */
        Row *row = &batch->rows[data == WAIT ? batch->count - 1 - i : i];
        if (row->result == stage) row->result = read_row(batch, row, pages, data);
    }
}

static void read_from_drive(Batch *batch) {
    advance(batch, COLD, HINT, HINT);
    advance(batch, COLD_PAGE, HINT, HINT);
    advance(batch, COLD_PAGE, WAIT, HINT);
    advance(batch, COLD, WAIT, WAIT);
}

static void validate(Batch *batch, int lock) {
    const Node *node = &batch->node;
    int has_data = 0;
    for (size_t i = 0; i < batch->count; i++) has_data |= batch->rows[i].result == GOOD;
    int is_dead = has_data && !(flock(lock, LOCK_SH | LOCK_NB) && errno == EWOULDBLOCK);
    for (Row *row = batch->rows; row < batch->rows + batch->count; row++)
        if (is_dead || word(node, EPOCH) != batch->epoch || !lasts(node, &RECORDS, &row->record))
            row->result = DECLINED;
}

static int want(PyObject *wanted, uint64_t file) {
    PyObject *number = PyLong_FromUnsignedLongLong(file);
    int status = number ? PySet_Add(wanted, number) : -1;
    Py_XDECREF(number);
    return status;
}

static int note_wanted(const Open *open, const Batch *batch) {
    for (unsigned i = 0; i < batch->node.wanted_count; i++)
        if (want(open->wanted, batch->node.wanted[i]) < 0) return -1;
    return 0;
}

static void release(Open *open) {
    PyBuffer_Release(&open->view);
    PyBuffer_Release(&open->files);
    Py_CLEAR(open->wanted);
    Py_CLEAR(open->located);
}

static int take_open(PyObject *node, Open *open) {
    PyObject *wanted, *located;
    if (!PyArg_Parse(node, "(y*iy*O!O!)", &open->view, &open->lock, &open->files, &PySet_Type, &wanted,
                     &PyDict_Type, &located))
        return -1;
    open->wanted = Py_NewRef(wanted);
    open->located = Py_NewRef(located);
    if (open->view.len == SIZE) return 0;
    release(open);
    PyErr_SetString(PyExc_ValueError, "not a view");
    return -1;
}

static Node node_of(const Open *open) {
    Node node = {.view = open->view.buf, .files = open->files.buf};
    node.file_count = (uint64_t)open->files.len / 16;
    node.span = word(&node, SPAN);
    return node;
}

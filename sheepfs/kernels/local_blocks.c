/* Reads ranges of objects from a node's segments, by its view. See the twin, local_blocks.py.
 *
 * Always holds: the view may change at any moment, and may hold anything. What is taken from it is
 * copied first, and then checked against its bounds.
 */
#include <Python.h>
#include <xxhash.h>

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <unistd.h>

#define BLOCK 4096
#define BLOCKS 1024
#define MOST_WANTED 16
#define MOST_RUNS 32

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
typedef struct {
    Batch *first, *last;
} Queue;
/* The mutex guards both queues. A batch that is in neither belongs to the thread that reads it. */
typedef struct {
    PyObject_HEAD
    Open open;
    int bell, is_closed;
    pthread_mutex_t mutex;
    pthread_cond_t changed;
    Queue new, ended;
} Reader;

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
    if (mode == HINT) posix_fadvise(fd, (off_t)offset, (off_t)size, POSIX_FADV_WILLNEED);
    if (mode == HINT || (mode == CACHED && !is_cached(mapped + offset, size))) return COLD;
    int flags = mode == WAIT ? 0 : RWF_NOWAIT;
    if (preadv2(fd, &(struct iovec){out, size}, 1, (off_t)offset, flags) != (ssize_t)size)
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

static void validate(Batch *batch, int lock) {
    const Node *node = &batch->node;
    int has_data = 0;
    for (size_t i = 0; i < batch->count; i++) has_data |= batch->rows[i].result == GOOD;
    int is_dead = has_data && !(flock(lock, LOCK_SH | LOCK_NB) && errno == EWOULDBLOCK);
    for (Row *row = batch->rows; row < batch->rows + batch->count; row++)
        if (is_dead || word(node, EPOCH) != batch->epoch || !lasts(node, &RECORDS, &row->record))
            row->result = DECLINED;
}

static int keep_slots(const Batch *batch, PyObject *located) {
    PyDict_Clear(located);
    for (const Row *row = batch->rows; row < batch->rows + batch->count; row++) {
        if (row->result != COLD) continue;
        PyObject *slots = PyBytes_FromStringAndSize((char *)row->slots, (Py_ssize_t)(row->count * sizeof(Slot)));
        PyObject *kept = Py_BuildValue("kN", row->record.position, slots);
        int status = kept ? PyDict_SetItem(located, row->range, kept) : -1;
        Py_XDECREF(kept);
        if (status < 0) return -1;
    }
    return 0;
}

/* Takes the slots that an earlier call has kept, unless the record has changed since.
 * Returns the row's runs, as far as they are known, or -1 with an exception. */
static long reuse_slots(Row *row, PyObject *located) {
    PyObject *kept = PyDict_GetItemWithError(located, row->range), *slots;
    unsigned long position;
    if (!kept) return PyErr_Occurred() ? -1 : 1;
    if (!PyArg_ParseTuple(kept, "kS", &position, &slots)) return -1;
    size_t size = row->count * sizeof(Slot);
    if (position != row->record.position || (size_t)PyBytes_Size(slots) != size) return 1;
    memcpy(row->slots, PyBytes_AsString(slots), size);
    row->result = COLD;
    return (long)count_runs(row->slots, row->count);
}

/* Makes a row of each range whose object is shown. Returns -1 with an exception. */
static int prepare(const Node *node, PyObject *ranges, Row *rows, size_t *count) {
    PyObject *key, *range;
    for (Py_ssize_t at = 0; PyDict_Next(ranges, &at, &key, &range);) {
        uint64_t given[3];
        for (int i = 0; i < 3; i++) {
            PyObject *item = PyTuple_GetItem(range, i);
            given[i] = item ? PyLong_AsUnsignedLongLong(item) : UINT64_MAX;
            if (given[i] == UINT64_MAX && PyErr_Occurred()) return -1;
        }
        uint64_t offset = given[1], length = given[2];
        Row row = {.first = offset / BLOCK, .skip = offset % BLOCK, .length = length, .result = COLD_PAGE};
        if (!length || row.first >= BLOCKS || length > BLOCKS * BLOCK - offset) continue;
        if (!node->span || !find(node, &RECORDS, given[0], &row.record)) continue;
        row.count = (row.skip + length + BLOCK - 1) / BLOCK;
        if (!(row.data = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)row.count * BLOCK))) return -1;
        row.bytes = PyBytes_AsString(row.data);
        row.key = Py_NewRef(key);
        row.range = Py_NewRef(range);
        row.slots = PyMem_Malloc(row.count * sizeof(Slot));
        rows[(*count)++] = row;
        if (!row.slots) {
            PyErr_NoMemory();
            return -1;
        }
    }
    return 0;
}

static int deliver(const Row *row, PyObject *ranges, PyObject *served, PyObject *cold) {
    if (row->result == DECLINED || (row->result != GOOD && !cold)) return 0;
    if (PyDict_DelItem(ranges, row->key) < 0) return -1;
    if (row->result != GOOD) return PyDict_SetItem(cold, row->key, row->range);
    if (row->length == row->count * BLOCK) return PyDict_SetItem(served, row->key, row->data);
    PyObject *part = PyBytes_FromStringAndSize(row->bytes + row->skip, (Py_ssize_t)row->length);
    int status = part ? PyDict_SetItem(served, row->key, part) : -1;
    Py_XDECREF(part);
    return status;
}

static int want(PyObject *wanted, uint64_t file) {
    PyObject *number = PyLong_FromUnsignedLongLong(file);
    int status = number ? PySet_Add(wanted, number) : -1;
    Py_XDECREF(number);
    return status;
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

static void drop(Batch *batch) {
    for (Row *row = batch->rows; row < batch->rows + batch->count; row++) {
        Py_DECREF(row->key);
        Py_DECREF(row->range);
        Py_DECREF(row->data);
        PyMem_Free(row->slots);
    }
    Py_DECREF(batch->ranges);
    PyMem_Free(batch);
}

static Batch *begin(const Open *open, uint64_t epoch, PyObject *ranges) {
    Batch *batch = PyMem_Malloc(sizeof *batch + (size_t)PyDict_Size(ranges) * sizeof(Row));
    if (!batch) return (Batch *)PyErr_NoMemory();
    Node node = {.view = open->view.buf, .files = open->files.buf};
    node.file_count = (uint64_t)open->files.len / 16;
    node.span = word(&node, SPAN);
    *batch = (Batch){.ranges = Py_NewRef(ranges), .node = node, .epoch = epoch};
    if (prepare(&node, ranges, batch->rows, &batch->count) == 0) return batch;
    drop(batch);
    return NULL;
}

static int end(const Open *open, const Batch *batch, PyObject *served, PyObject *cold) {
    for (size_t i = 0; i < batch->count; i++)
        if (deliver(&batch->rows[i], batch->ranges, served, cold) < 0) return -1;
    for (unsigned i = 0; i < batch->node.wanted_count; i++)
        if (want(open->wanted, batch->node.wanted[i]) < 0) return -1;
    return 0;
}

static PyObject *read_ranges(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *node, *ranges, *served, *cold = NULL;
    unsigned long long epoch;
    Open open;
    if (!PyArg_ParseTuple(args, "OKO!O!:read_ranges", &node, &epoch, &PyDict_Type, &ranges,
                          &PyDict_Type, &served) || take_open(node, &open) < 0)
        return NULL;
    Batch *batch = begin(&open, epoch, ranges);
    if (batch) {
        advance(batch, COLD_PAGE, CACHED, CACHED);
        validate(batch, open.lock);
        if (keep_slots(batch, open.located) == 0) cold = PyDict_New();
        if (cold && end(&open, batch, served, cold) < 0) Py_CLEAR(cold);
        drop(batch);
    }
    release(&open);
    return cold;
}

static void push(Queue *queue, Batch *batch) {
    batch->next = NULL;
    if (queue->first) queue->last->next = batch;
    else queue->first = batch;
    queue->last = batch;
}

static Batch *pop(Queue *queue) {
    Batch *batch = queue->first;
    if (batch) queue->first = batch->next;
    return batch;
}

static PyObject *reader_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords)) {
    PyObject *node;
    Reader *self = (Reader *)PyType_GenericAlloc(type, 0);
    if (!self) return NULL;
    self->mutex = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
    self->changed = (pthread_cond_t)PTHREAD_COND_INITIALIZER;
    if (!PyArg_ParseTuple(args, "Oi:Reader", &node, &self->bell) || take_open(node, &self->open) < 0)
        Py_CLEAR(self);
    return (PyObject *)self;
}

static void reader_dealloc(Reader *self) {
    PyTypeObject *type = Py_TYPE((PyObject *)self);
    while (self->new.first) drop(pop(&self->new));
    while (self->ended.first) drop(pop(&self->ended));
    release(&self->open);
    PyObject_Free(self);
    Py_DECREF(type);
}

static PyObject *reader_start(Reader *self, PyObject *args) {
    PyObject *ranges;
    unsigned long long number, epoch;
    if (!PyArg_ParseTuple(args, "KKO!:start", &number, &epoch, &PyDict_Type, &ranges)) return NULL;
    Batch *batch = begin(&self->open, epoch, ranges);
    if (!batch) return NULL;
    long requests = 0;
    for (Row *row = batch->rows; row < batch->rows + batch->count; row++) {
        long runs = reuse_slots(row, self->open.located);
        if (runs < 0) {
            drop(batch);
            return NULL;
        }
        requests += runs;
    }
    batch->number = number;
    pthread_mutex_lock(&self->mutex);
    push(&self->new, batch);
    pthread_mutex_unlock(&self->mutex);
    pthread_cond_signal(&self->changed);
    return PyLong_FromLong(requests);
}

/* Reads the next batch. Returns 0 once the reader is closed and has none left. */
static int step(Reader *self) {
    pthread_mutex_lock(&self->mutex);
    while (!self->new.first && !self->is_closed) pthread_cond_wait(&self->changed, &self->mutex);
    Batch *batch = pop(&self->new);
    pthread_mutex_unlock(&self->mutex);
    if (!batch) return 0;
    advance(batch, COLD, HINT, HINT);
    advance(batch, COLD_PAGE, HINT, HINT);
    advance(batch, COLD_PAGE, WAIT, HINT);
    advance(batch, COLD, WAIT, WAIT);
    validate(batch, self->open.lock);
    pthread_mutex_lock(&self->mutex);
    push(&self->ended, batch);
    pthread_mutex_unlock(&self->mutex);
    eventfd_write(self->bell, 1);
    return 1;
}

static PyObject *reader_work(Reader *self, PyObject *Py_UNUSED(none)) {
    Py_BEGIN_ALLOW_THREADS
    while (step(self)) continue;
    Py_END_ALLOW_THREADS
    Py_RETURN_NONE;
}

static PyObject *reader_collect(Reader *self, PyObject *Py_UNUSED(none)) {
    pthread_mutex_lock(&self->mutex);
    Batch *batch = pop(&self->ended);
    pthread_mutex_unlock(&self->mutex);
    if (!batch) Py_RETURN_NONE;
    PyObject *served = PyDict_New();
    if (served && end(&self->open, batch, served, NULL) < 0) Py_CLEAR(served);
    unsigned long long number = batch->number;
    drop(batch);
    return served ? Py_BuildValue("KN", number, served) : NULL;
}

static PyObject *reader_close(Reader *self, PyObject *Py_UNUSED(none)) {
    pthread_mutex_lock(&self->mutex);
    self->is_closed = 1;
    pthread_mutex_unlock(&self->mutex);
    pthread_cond_broadcast(&self->changed);
    Py_RETURN_NONE;
}

static PyMethodDef reader_methods[] = {
    {"start", (PyCFunction)reader_start, METH_VARARGS, NULL},
    {"work", (PyCFunction)reader_work, METH_NOARGS, NULL},
    {"collect", (PyCFunction)reader_collect, METH_NOARGS, NULL},
    {"close", (PyCFunction)reader_close, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static PyType_Slot reader_slots[] = {
    {Py_tp_new, reader_new}, {Py_tp_dealloc, reader_dealloc}, {Py_tp_methods, reader_methods}, {0},
};
static PyType_Spec reader_spec = {
    "sheepfs.kernels._local_blocks.Reader", sizeof(Reader), 0, Py_TPFLAGS_DEFAULT, reader_slots,
};

static PyMethodDef methods[] = {
    {"read_ranges", read_ranges, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT, .m_name = "_local_blocks", .m_size = -1, .m_methods = methods,
};

PyMODINIT_FUNC PyInit__local_blocks(void) {
    page_size = (size_t)sysconf(_SC_PAGESIZE);
    PyObject *made = PyModule_Create(&module), *type = PyType_FromSpec(&reader_spec);
    if (made && (!type || PyModule_AddObjectRef(made, "Reader", type) < 0)) Py_CLEAR(made);
    Py_XDECREF(type);
    return made;
}

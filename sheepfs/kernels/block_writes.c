/* Puts blocks into the encoded records and the files of a segment store. See block_writes.py. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <xxhash.h>

#include <endian.h>
#include <errno.h>
#include <stdint.h>
#include <string.h>
#include <sys/uio.h>
#ifdef __SSE2__
#include <emmintrin.h>
#endif

#define BLOCK 4096
#define BLOCKS 1024
#define SLOT 24
#define ENTRY (2 + SLOT)
#define PAGE_SLOTS (BLOCK / SLOT)
#define PAGES ((BLOCKS + PAGE_SLOTS - 1) / PAGE_SLOTS)
#define POSITIONS (BLOCKS + PAGES)
#define MOST_BLOCKS 16
#define MOST_COPIES 2

typedef unsigned char byte;
typedef unsigned long long u64;
/* Offsets in a record's head, and its size. */
enum { HIGH = 8, CHANGED = 16, PRIVATE = 24, SHARED = 25, PACKS = 26, HEIR = 28, HEAD = 29 };

typedef struct {
    byte head[HEAD], private[256], inherited[256];
    const byte *shared, *slots; /* The packs follow the shared mask. */
    size_t count;
    uint16_t entry[POSITIONS]; /* 1 + the index of each position's slot, or 0. */
} Record;

static const byte zeros[BLOCK];
static u64 zeros_digest;

static size_t get16(const byte *at) { return (size_t)(at[0] | at[1] << 8); }

static void put16(byte *at, size_t number) {
    at[0] = (byte)number;
    at[1] = (byte)(number >> 8);
}

static u64 get64(const byte *at) {
    uint64_t number;
    memcpy(&number, at, 8);
    return le64toh(number);
}

static void put64(byte *at, u64 number) { memcpy(at, &(uint64_t){htole64(number)}, 8); }

static int has(const byte *mask, size_t size, size_t bit) {
    return bit / 8 < size && mask[bit / 8] >> bit % 8 & 1;
}

static void *invalid(const char *what) {
    PyErr_Format(PyExc_ValueError, "invalid %s", what);
    return NULL;
}

static byte *bytes_of(PyObject *bytes) { return (byte *)PyBytes_AsString(bytes); }

static byte *block_of(PyObject *bytes) {
    return PyBytes_Check(bytes) && PyBytes_Size(bytes) == BLOCK ? bytes_of(bytes) : invalid("block");
}

/* -- records ---------------------------------------------------------------------------------- */

static Record *decode(PyObject *value, Record *record) {
    const byte *at = bytes_of(value);
    size_t size = (size_t)PyBytes_Size(value);
    if (size < HEAD) return invalid("record");
    size_t start = HEAD + get16(at + PACKS) + at[PRIVATE] + at[SHARED] + at[HEIR];
    if (start > size || (size - start) % ENTRY) return invalid("record");
    *record = (Record){
        .shared = at + HEAD + at[PRIVATE], .slots = at + start, .count = (size - start) / ENTRY};
    memcpy(record->head, at, HEAD);
    memcpy(record->private, at + HEAD, at[PRIVATE]);
    memcpy(record->inherited, record->slots - at[HEIR], at[HEIR]);
    for (size_t i = 0; i < record->count; i++) {
        size_t position = get16(record->slots + i * ENTRY);
        if (position >= POSITIONS || record->entry[position]) return invalid("record");
        record->entry[position] = (uint16_t)(i + 1);
    }
    return record;
}

static const byte *slot_of(const Record *record, size_t position) {
    size_t entry = record->entry[position];
    return entry ? record->slots + entry * ENTRY - SLOT : NULL;
}

static void make_private(Record *record, size_t position) {
    record->private[position / 8] |= (byte)(1 << position % 8);
    if (record->head[PRIVATE] <= position / 8) record->head[PRIVATE] = (byte)(position / 8 + 1);
}

/* Leaves `size` bytes at `*slots` to the caller. */
static PyObject *encode(const Record *record, size_t size, byte **slots) {
    const byte *head = record->head;
    size_t middle = head[SHARED] + get16(head + PACKS);
    size += HEAD + middle + head[PRIVATE] + head[HEIR];
    PyObject *value = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (!value) return NULL;
    byte *at = mempcpy(bytes_of(value), head, HEAD);
    at = mempcpy(at, record->private, head[PRIVATE]);
    at = mempcpy(at, record->shared, middle);
    *slots = mempcpy(at, record->inherited, head[HEIR]);
    return value;
}

/* -- store ------------------------------------------------------------------------------------ */

typedef struct {
    u64 version, now, layer;
    size_t first, count;
    const char *data;
    PyObject *unwritten, *cached, *load, *pool, *blocks, *taken, *freed;
    PyObject *pages[PAGES]; /* Owned. */
    u64 *old, *checksums;   /* Of each block: its private address and its new checksum, or 0. */
    Py_buffer staging;      /* Its `obj` is NULL if there is none. */
    const byte *digests;    /* Of all blocks, or NULL if they have yet to be computed. */
} Write;

static PyObject *find_page(const Write *write, const byte *slot) {
    PyObject *key = Py_BuildValue("KK", get64(slot), get64(slot + 8));
    if (!key) return NULL;
    PyObject *page = PyDict_GetItem(write->unwritten, PyTuple_GetItem(key, 0));
    if (!page) page = PyDict_GetItem(write->cached, key);
    page = page ? Py_NewRef(page) : PyObject_CallFunctionObjArgs(write->load, key, NULL);
    Py_DECREF(key);
    return page;
}

/* NULL: its page is lost, or there is an exception. */
static const byte *find_slot(Write *write, const Record *record, size_t block) {
    const byte *slot = slot_of(record, block);
    if (slot) return slot;
    if (!(slot = slot_of(record, BLOCKS + block / PAGE_SLOTS))) return zeros;
    PyObject **page = &write->pages[block / PAGE_SLOTS];
    if (!*page) *page = find_page(write, slot);
    if (!*page || *page == Py_None || !(slot = block_of(*page))) return NULL;
    return slot + block % PAGE_SLOTS * SLOT;
}

/* Copies a block past the processor's caches. Usually only the drive reads the copy, and caching
   it would evict the interpreter's code and data. `end_staging` must follow. */
static void stage(char *to, const char *from) {
    if (to == from) return;
#ifdef __SSE2__
    if ((uintptr_t)to % sizeof(__m128i) == 0) {
        for (size_t at = 0; at < BLOCK; at += sizeof(__m128i))
            _mm_stream_si128((void *)(to + at), _mm_loadu_si128((const void *)(from + at)));
        return;
    }
#endif
    memmove(to, from, BLOCK);
}

/* Makes the staged blocks visible to other threads, and to the drive. */
static void end_staging(void) {
#ifdef __SSE2__
    _mm_sfence();
#endif
}

/* Fills `old`, `checksums` and `staging` in one pass. 0: it is not, or there is an exception. */
static int is_plain(Write *write, const Record *record) {
    Py_ssize_t left = PyList_Size(write->pool) - PyList_Size(write->taken);
    char *staged = write->staging.buf;
    for (size_t i = 0; i < write->count; i++)
        if (has(record->shared, record->head[SHARED], write->first + i)) return 0;
    for (size_t i = 0, block = write->first; i < write->count; i++, block++) {
        u64 checksum = write->checksums[i] = write->digests
                                                 ? get64(write->digests + 8 * i)
                                                 : XXH3_64bits(write->data + i * BLOCK, BLOCK);
        if (!checksum) return 0;
        if (checksum == zeros_digest) {
            if (write->freed == Py_None || memcmp(write->data + i * BLOCK, zeros, BLOCK)) return 0;
            checksum = write->checksums[i] = 0;
        } else if (staged) {
            stage(staged, write->data + i * BLOCK);
            staged += BLOCK;
        }
        int is_private = has(record->private, record->head[PRIVATE], block);
        const byte *slot = is_private ? find_slot(write, record, block) : NULL;
        write->old[i] = slot ? get64(slot) : 0;
        if (is_private && !write->old[i]) return 0;
        if (checksum && (write->freed != Py_None || !is_private) && left-- <= 0) return 0;
    }
    return 1;
}

/* Notes that a block leaves its private address, if it does. 0: there is an exception. */
static int release(const Write *write, u64 old) {
    if (!old || write->freed == Py_None) return 1;
    PyObject *address = PyLong_FromUnsignedLongLong(old);
    int is_noted = address && !PyList_Append(write->freed, address);
    Py_XDECREF(address);
    return is_noted;
}

/* Returns a block's address from now on, and notes if that is taken from the pool. */
static PyObject *place(const Write *write, u64 old) {
    if (old && write->freed == Py_None) return PyLong_FromUnsignedLongLong(old);
    Py_ssize_t left = PyList_Size(write->pool) - PyList_Size(write->taken);
    PyObject *address = PyList_GetItem(write->pool, left - 1);
    return !address || PyList_Append(write->taken, address) ? NULL : Py_NewRef(address);
}

/* Returns the store's own copy of a block, when `copied` blocks of the write have theirs. */
static PyObject *copy(const Write *write, const char *data, Py_ssize_t copied) {
    if (!write->staging.obj) return PyBytes_FromStringAndSize(data, BLOCK);
    return PySequence_GetSlice(write->staging.obj, copied * BLOCK, (copied + 1) * BLOCK);
}

/* A new hole needs a slot only to hide the one in a page. Returns how many slots are left. */
static size_t drop_holes(const Write *write, const Record *record, byte *slots, size_t count) {
    size_t kept = 0;
    for (const byte *entry = slots; entry < slots + count * ENTRY; entry += ENTRY) {
        size_t block = get16(entry), i = block - write->first;
        if (i >= write->count || write->checksums[i] || record->entry[BLOCKS + block / PAGE_SLOTS])
            memmove(slots + kept++ * ENTRY, entry, ENTRY);
    }
    return kept;
}

static PyObject *apply(const Write *write, Record *record) {
    byte slots[POSITIONS * ENTRY], *head = record->head, *end;
    size_t count = record->count;
    Py_ssize_t copied = 0;
    memcpy(slots, record->slots, count * ENTRY);
    for (size_t i = 0, block = write->first; i < write->count; i++, block++) {
        if (!release(write, write->old[i])) return NULL;
        record->inherited[block / 8] &= (byte) ~(1 << block % 8);
        record->private[block / 8] &= (byte) ~(1 << block % 8);
        if (!record->entry[block]) record->entry[block] = (uint16_t)++count;
        byte *entry = memset(slots + (record->entry[block] - 1) * ENTRY, 0, ENTRY);
        put16(entry, block);
        if (!write->checksums[i]) continue;
        make_private(record, block);
        PyObject *content = copy(write, write->data + i * BLOCK, copied++);
        PyObject *address = content ? place(write, write->old[i]) : NULL;
        if (address && !PyDict_SetItem(write->blocks, address, content)) {
            put64(entry + 2, PyLong_AsUnsignedLongLong(address));
            put64(entry + 10, write->checksums[i]);
            put64(entry + 18, write->layer);
        }
        Py_XDECREF(content);
        Py_XDECREF(address);
        if (PyErr_Occurred()) return NULL;
    }
    if ((size_t)copied < write->count) count = drop_holes(write, record, slots, count);
    while (head[HEIR] && !record->inherited[head[HEIR] - 1]) head[HEIR]--;
    while (head[PRIVATE] && !record->private[head[PRIVATE] - 1]) head[PRIVATE]--;
    put64(head, write->version);
    memset(head + HIGH, 0, 4);
    put64(head + CHANGED, write->now);
    PyObject *value = encode(record, count * ENTRY, &end);
    if (!value) return NULL;
    memcpy(end, slots, count * ENTRY);
    return Py_BuildValue("Nn", value, (Py_ssize_t)count);
}

static PyObject *store(PyObject *Py_UNUSED(module), PyObject *args) {
    u64 old[BLOCKS], checksums[BLOCKS];
    Write write = {.old = old, .checksums = checksums};
    Record record;
    PyObject *value, *staging = Py_None, *result = NULL;
    Py_ssize_t first, digest_bytes = 0;
    Py_buffer data;
    if (!PyArg_ParseTuple(args, "SKKny*K(O!O!O)(O!O!O!O)|Oz#:store", &value, &write.version,
                          &write.now, &first, &data, &write.layer, &PyDict_Type, &write.unwritten,
                          &PyDict_Type, &write.cached, &write.load, &PyList_Type, &write.pool,
                          &PyDict_Type, &write.blocks, &PyList_Type, &write.taken, &write.freed,
                          &staging, &write.digests, &digest_bytes))
        return NULL;
    write.first = (size_t)first;
    write.count = (size_t)data.len / BLOCK;
    write.data = data.buf;
    if (first < 0 || data.len % BLOCK || first > BLOCKS - data.len / BLOCK)
        invalid("range");
    else if (write.digests && (size_t)digest_bytes != 8 * write.count)
        invalid("digests");
    else if (staging != Py_None && (PyObject_GetBuffer(staging, &write.staging, PyBUF_WRITABLE) ||
                                    write.staging.len < data.len))
        invalid("staging");
    else if (decode(value, &record) && is_plain(&write, &record))
        result = apply(&write, &record);
    for (size_t i = 0; i < PAGES; i++) Py_XDECREF(write.pages[i]);
    if (write.staging.obj) end_staging();
    PyBuffer_Release(&write.staging);
    PyBuffer_Release(&data);
    return result || PyErr_Occurred() ? result : Py_NewRef(Py_None);
}

static PyObject *digests_of(PyObject *Py_UNUSED(module), PyObject *blocks) {
    Py_buffer data;
    if (PyObject_GetBuffer(blocks, &data, PyBUF_SIMPLE)) return NULL;
    Py_ssize_t count = data.len / BLOCK;
    PyObject *digests = PyBytes_FromStringAndSize(NULL, 8 * count);
    if (digests) {
        byte *into = bytes_of(digests);
        Py_BEGIN_ALLOW_THREADS
        for (Py_ssize_t i = 0; i < count; i++)
            put64(into + 8 * i, XXH3_64bits((byte *)data.buf + i * BLOCK, BLOCK));
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&data);
    return digests;
}

static PyObject *locate(PyObject *Py_UNUSED(module), PyObject *args) {
    Write write = {0};
    Record record;
    PyObject *value;
    Py_ssize_t block;
    if (!PyArg_ParseTuple(args, "Sn(O!O!O):locate", &value, &block, &PyDict_Type, &write.unwritten,
                          &PyDict_Type, &write.cached, &write.load))
        return NULL;
    if (block < 0 || block >= BLOCKS) return invalid("range");
    const byte *slot = decode(value, &record) ? find_slot(&write, &record, (size_t)block) : NULL;
    PyObject *result = slot ? Py_BuildValue("KK", get64(slot), get64(slot + 8)) : NULL;
    Py_XDECREF(write.pages[block / PAGE_SLOTS]);
    return result || PyErr_Occurred() ? result : Py_NewRef(Py_None);
}

static PyObject *forget(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *unwritten, *blocks, *address, *data;
    if (!PyArg_ParseTuple(args, "O!O!:forget", &PyDict_Type, &unwritten, &PyDict_Type, &blocks))
        return NULL;
    if (unwritten == blocks) return invalid("blocks");
    for (Py_ssize_t position = 0; PyDict_Next(blocks, &position, &address, &data);) {
        int is_current = PyDict_GetItemWithError(unwritten, address) == data;
        if (is_current ? PyDict_DelItem(unwritten, address) : !!PyErr_Occurred()) return NULL;
    }
    Py_RETURN_NONE;
}

/* -- spills ----------------------------------------------------------------------------------- */

static size_t page_of(size_t position) {
    return position < BLOCKS ? position / PAGE_SLOTS : position - BLOCKS;
}

static PyObject *surplus(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *value;
    Py_ssize_t most;
    Record record;
    if (!PyArg_ParseTuple(args, "Sn:surplus", &value, &most) || !decode(value, &record)) return NULL;
    if ((Py_ssize_t)record.count <= most) Py_RETURN_NONE;
    size_t counts[PAGES] = {0}, page = 0;
    for (size_t i = 0; i < record.count; i++) {
        size_t position = get16(record.slots + i * ENTRY);
        counts[page_of(position)] += position < BLOCKS;
    }
    for (size_t i = 0; i < PAGES; i++)
        if (counts[i] >= counts[page]) page = i;
    if (!counts[page]) return invalid("limit");
    byte moved[PAGE_SLOTS * ENTRY], *end = moved, *at;
    for (size_t block = page * PAGE_SLOTS; end < moved + counts[page] * ENTRY; block++)
        if (record.entry[block]) end = mempcpy(end, slot_of(&record, block) - 2, ENTRY);
    const byte hole[SLOT] = {0}, *old = slot_of(&record, BLOCKS + page);
    int was_private = has(record.private, record.head[PRIVATE], BLOCKS + page);
    make_private(&record, BLOCKS + page);
    PyObject *rest = encode(&record, (record.count - counts[page] - !!old) * ENTRY + 2, &at);
    if (!rest) return NULL;
    for (size_t i = 0; i < record.count; i++)
        if (page_of(get16(record.slots + i * ENTRY)) != page)
            at = mempcpy(at, record.slots + i * ENTRY, ENTRY);
    put16(at, BLOCKS + page);
    return Py_BuildValue("Ny#y#ii", rest, moved, (Py_ssize_t)(end - moved), old ? old : hole,
                         (Py_ssize_t)SLOT, was_private,
                         has(record.shared, record.head[SHARED], BLOCKS + page));
}

static PyObject *spilled(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *old, *slots;
    if (!PyArg_ParseTuple(args, "SS:spilled", &old, &slots) || !block_of(old)) return NULL;
    if (PyBytes_Size(slots) % ENTRY) return invalid("slots");
    PyObject *page = PyBytes_FromStringAndSize(PyBytes_AsString(old), BLOCK);
    if (!page) return NULL;
    byte *into = bytes_of(page), *at = bytes_of(slots), *end = at + PyBytes_Size(slots);
    for (; at < end; at += ENTRY) memcpy(into + get16(at) % PAGE_SLOTS * SLOT, at + 2, SLOT);
    return page;
}

/* -- files ------------------------------------------------------------------------------------ */

typedef struct {
    Py_buffer data;
    long long number, block;
    int fds[MOST_COPIES];
    Py_ssize_t copies;
} Target;

/* 0: there is an exception. */
static int aim(Target *target, PyObject *files, long long span, PyObject *key, PyObject *blocks) {
    long long address = key ? PyLong_AsLongLong(key) : 0;
    PyObject *block = PyErr_Occurred() ? NULL : PyObject_GetItem(blocks, key);
    if (block && (PyObject_GetBuffer(block, &target->data, PyBUF_SIMPLE) || target->data.len != BLOCK))
        invalid("block");
    Py_XDECREF(block);
    if (PyErr_Occurred()) return 0;
    target->block = address % span;
    PyObject *number = PyLong_FromLongLong(target->number = address / span);
    PyObject *fds = number ? PyObject_GetItem(files, number) : NULL;
    if (fds && (target->copies = PyList_Size(fds)) > MOST_COPIES) invalid("copies");
    for (Py_ssize_t i = 0; i < target->copies && !PyErr_Occurred(); i++)
        PyArg_Parse(PyList_GetItem(fds, i), "i", &target->fds[i]);
    Py_XDECREF(number);
    Py_XDECREF(fds);
    return !PyErr_Occurred();
}

/* These two return an errno, or 0. */
static int write_run(int fd, const Target *run, size_t count) {
    for (size_t done = 0; done < count * BLOCK;) {
        struct iovec parts[MOST_BLOCKS];
        int used = 0;
        for (size_t i = done / BLOCK, skip = done % BLOCK; i < count; i++, skip = 0)
            parts[used++] = (struct iovec){(byte *)run[i].data.buf + skip, BLOCK - skip};
        ssize_t step = pwritev(fd, parts, used, (off_t)((u64)run->block * BLOCK + done));
        if (step > 0)
            done += (size_t)step;
        else if (!step || errno != EINTR)
            return step ? errno : EIO;
    }
    return 0;
}

static int write_all(const Target *run, const Target *end) {
    int error = 0;
    for (const Target *next = run; run < end && !error; run = next) {
        while (next < end && next - run < MOST_BLOCKS && next->number == run->number &&
               next->block == run->block + (next - run))
            next++;
        for (Py_ssize_t i = 0; i < run->copies && !error; i++)
            error = write_run(run->fds[i], run, (size_t)(next - run));
    }
    return error;
}

static PyObject *write_blocks(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *files, *addresses, *blocks;
    long long span;
    if (!PyArg_ParseTuple(args, "OLO!O:write", &files, &span, &PyList_Type, &addresses, &blocks))
        return NULL;
    if (span < 1) return invalid("span");
    Py_ssize_t count = PyList_Size(addresses), n = 0;
    Target *targets = PyMem_Calloc((size_t)count + 1, sizeof *targets);
    if (!targets) return PyErr_NoMemory();
    while (n < count && aim(&targets[n], files, span, PyList_GetItem(addresses, n), blocks)) n++;
    if (n == count) {
        int error;
        Py_BEGIN_ALLOW_THREADS
        error = write_all(targets, targets + count);
        Py_END_ALLOW_THREADS
        if ((errno = error)) PyErr_SetFromErrno(PyExc_OSError);
    }
    for (Py_ssize_t i = 0; i < count; i++) PyBuffer_Release(&targets[i].data);
    PyMem_Free(targets);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyMethodDef methods[] = {
    {"store", store, METH_VARARGS, NULL},
    {"digests_of", digests_of, METH_O, NULL},
    {"locate", locate, METH_VARARGS, NULL},
    {"forget", forget, METH_VARARGS, NULL},
    {"surplus", surplus, METH_VARARGS, NULL},
    {"spilled", spilled, METH_VARARGS, NULL},
    {"write", write_blocks, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT, .m_name = "_block_writes", .m_size = -1, .m_methods = methods,
};

PyMODINIT_FUNC PyInit__block_writes(void) {
    zeros_digest = XXH3_64bits(zeros, BLOCK);
    return PyModule_Create(&module);
}

/* What the commit lane does to a node's store: it plans and accepts writes, and appends them to the
 * log. See the twin, node_commits.py, and lane.h for the results. Include lane.h first. */
#include "node_view.h"

#include <linux/aio_abi.h>
#include <sys/syscall.h>

/* As in storaged/store/segments/: effects.py and record.py. */
enum { OVERHEAD = 64, VERSION_BYTES = 12 };
typedef struct {
    uint64_t address, checksum, source;
} Slot;
/* A block of an append's header, as in ring.py. */
enum { PIECE = 4068 };
typedef struct {
    uint64_t checksum, position;
    uint32_t at, header_bytes, blocks;
    char piece[PIECE];
} HeaderBlock;
_Static_assert(sizeof(HeaderBlock) == BLOCK, "no padding is added");

enum { IDLE, WRITING, BUSY };
enum { RUN_POOL, GAP_POOL, PAGE_POOL, POOLS };
/* The parts of `Effects`. Those before TAKEN are dicts, and the others lists. */
enum { PUTS, LOGGED, TAKEN, FREED, SPILLS, PARTS };
static const char *const PART_NAMES[PARTS] = {"puts", "logged", "taken", "freed", "spills"};
static const char ZEROS[BLOCK];

typedef struct {
    int64_t head, durable, confirmed, rows_end, open_bytes, is_due;
    int64_t state, may_start, room_bytes, room_blocks;
} Log;
/* A `StoreLease`, which keeps all these objects alive. */
typedef struct {
    int64_t log_blocks, append_blocks, direct_bytes, large_bytes, most_slots;
    uint64_t nonce;
    PyObject *store, *surplus, *spilled, *find_record, *layer_of, *fits_gaps, *failure;
    PyObject *now, *changes, *pages, *unwritten, *cached, *load, *pools[POOLS];
    PyObject *open_effects, *open[PARTS], *accepted[PARTS], *new_pages, *sealed;
    int64_t objects; /* Of the open append. */
    View view;
    Log *log;
    Py_buffer log_memory, buffer;
    PyObject *writer;
    aio_context_t context;
    int fd;
} Store;
/* The effects of one frame. It owns these objects. */
typedef struct {
    PyObject *parts[PARTS], *used[POOLS], *pages, *overfull;
} Draft;

/* -- the lease -------------------------------------------------------------------------------- */

static int borrow_parts(PyObject *effects, PyObject **parts) {
    for (int i = 0; i < PARTS; i++) {
        if (!(parts[i] = PyObject_GetAttrString(effects, PART_NAMES[i]))) return -1;
        if (!(i < TAKEN ? PyDict_Check(parts[i]) : PyList_Check(parts[i])))
            return succeeded(PyErr_Format(PyExc_TypeError, "invalid %s", PART_NAMES[i]));
    }
    return 1;
}

static int parse_attribute(PyObject *owner, const char *name, const char *format, ...) {
    PyObject *value = Py_BuildValue("(N)", PyObject_GetAttrString(owner, name));
    va_list targets;
    va_start(targets, format);
    int status = value && PyArg_VaParse(value, format, targets) ? 1 : -1;
    va_end(targets);
    Py_XDECREF(value);
    return status;
}

static int set_attribute(PyObject *owner, const char *name, int64_t value) {
    PyObject *number = PyLong_FromLong(value);
    int status = number && PyObject_SetAttrString(owner, name, number) == 0 ? 1 : -1;
    Py_XDECREF(number);
    return status;
}

/* Fills a cleared `store`. `release_store` must follow, also after a failure. */
static int borrow_store(Store *store, PyObject *lease) {
    PyObject *twins_encoder, *view, *accepted;
    if (!PyArg_ParseTuple(lease, "(lkllll)(OOOOOOOO)w*OOOO(OOO)OOOOO", &store->log_blocks, &store->nonce,
                          &store->append_blocks, &store->direct_bytes, &store->large_bytes,
                          &store->most_slots, &store->store, &store->surplus, &store->spilled,
                          &store->find_record, &store->layer_of, &store->fits_gaps, &store->failure,
                          &twins_encoder, &store->log_memory, &store->writer, &store->now,
                          &store->changes, &store->pages, &store->pools[RUN_POOL],
                          &store->pools[GAP_POOL], &store->pools[PAGE_POOL], &view,
                          &store->open_effects, &accepted, &store->new_pages, &store->sealed) ||
        !PyArg_ParseTuple(store->pages, "OOO", &store->unwritten, &store->cached, &store->load) ||
        parse_attribute(store->writer, "handles", "(kiw*)", &store->context, &store->fd, &store->buffer) < 0 ||
        parse_attribute(store->open_effects, "objects", "l", &store->objects) < 0 ||
        borrow_view(&store->view, view) < 0 ||
        borrow_parts(store->open_effects, store->open) < 0 || borrow_parts(accepted, store->accepted) < 0)
        return -1;
    store->log = store->log_memory.buf;
    if (store->log_memory.len != sizeof(Log) || store->buffer.len < store->direct_bytes || store->log_blocks < 1)
        return succeeded(PyErr_Format(PyExc_ValueError, "invalid lease"));
    return 1;
}

static void release_store(Store *store) {
    PyBuffer_Release(&store->log_memory);
    PyBuffer_Release(&store->buffer);
    PyBuffer_Release(&store->view.memory);
    PyBuffer_Release(&store->view.head);
    for (int i = 0; i < PARTS; i++) {
        Py_XDECREF(store->open[i]);
        Py_XDECREF(store->accepted[i]);
    }
}

/* -- drafts ----------------------------------------------------------------------------------- */

/* For the result of a call that says yes or no. */
static int is_true(PyObject *result) {
    int status = result ? PyObject_IsTrue(result) : -1;
    Py_XDECREF(result);
    return status;
}

/* Adds the items of a dict to a dict, or those of a list to a list. */
static int add_all(PyObject *into, PyObject *items) {
    if (PyDict_Check(items)) return PyDict_Update(into, items) < 0 ? -1 : 1;
    return PyList_Size(items) && PyList_SetSlice(into, PY_SSIZE_T_MAX, PY_SSIZE_T_MAX, items) < 0 ? -1 : 1;
}

/* `drop_draft` must follow, also after a failure. */
static int begin_draft(Draft *draft) {
    for (int i = 0; i < PARTS; i++) draft->parts[i] = i < TAKEN ? PyDict_New() : PyList_New(0);
    for (int i = 0; i < POOLS; i++) draft->used[i] = PyList_New(0);
    draft->pages = PyDict_New();
    draft->overfull = PyDict_New();
    return PyErr_Occurred() ? -1 : 1;
}

static void drop_draft(Draft *draft) {
    for (int i = 0; i < PARTS; i++) Py_XDECREF(draft->parts[i]);
    for (int i = 0; i < POOLS; i++) Py_XDECREF(draft->used[i]);
    Py_XDECREF(draft->pages);
    Py_XDECREF(draft->overfull);
}

/* Returns a new reference to a record if it has this version; else NULL, perhaps with an exception. */
static PyObject *record_at(const Store *store, const Draft *draft, PyObject *key, uint64_t version) {
    PyObject *record = PyDict_GetItem(draft->parts[PUTS], key);
    if (!record) record = PyDict_GetItem(store->changes, key);
    record = record ? Py_NewRef(record) : PyObject_CallFunctionObjArgs(store->find_record, key, NULL);
    uint64_t wanted[2] = {version, 0};
    if (record && (PyBytes_Size(record) < VERSION_BYTES || memcmp(PyBytes_AsString(record), wanted, VERSION_BYTES)))
        Py_CLEAR(record);
    return record;
}

/* Returns the pool for a write's new blocks, or -1 with an exception. */
static int pool_for(const Store *store, const Draft *draft, uint32_t blocks) {
    Py_ssize_t used = PyList_Size(draft->used[GAP_POOL]);
    if (used >= PyList_Size(store->pools[GAP_POOL])) return RUN_POOL;
    int fits = blocks == 1 ? 1 : is_true(PyObject_CallFunction(store->fits_gaps, "In", blocks, used));
    return fits < 0 ? -1 : fits ? GAP_POOL : RUN_POOL;
}

static int plan_write(const Store *store, Draft *draft, const Header *write, const char *data) {
    char name[KEY] = {0};
    store_number(name + KEY - 8, 8, __builtin_bswap64(write->oid));
    PyObject *key = PyBytes_FromStringAndSize(name, KEY), *stored = NULL, *record;
    PyObject *old = key ? record_at(store, draft, key, write->prev) : NULL;
    int pool = old ? pool_for(store, draft, write->span / BLOCK) : -1;
    PyObject *layer = pool < 0 ? NULL : PyObject_CallFunction(store->layer_of, "k", write->oid);
    if (layer)
        stored = PyObject_CallFunction(
            store->store, "OkOINNO(OOOO)", old, write->version, store->now, write->offset / BLOCK,
            PyMemoryView_FromMemory((char *)data, write->span, PyBUF_READ), layer, store->pages,
            store->pools[pool], draft->parts[LOGGED], draft->used[pool], Py_None);
    int64_t slots;
    int is_planned = stored && stored != Py_None && PyArg_ParseTuple(stored, "Sl", &record, &slots) &&
                     PyDict_SetItem(draft->parts[PUTS], key, record) == 0 &&
                     (slots <= store->most_slots || PyDict_SetItem(draft->overfull, key, Py_None) == 0);
    Py_XDECREF(key);
    Py_XDECREF(old);
    Py_XDECREF(stored);
    return is_planned ? 1 : missing();
}

/* Returns the page of the slot `old` with some new `slots`, unless that page needs the drive or
 * becomes empty; else NULL, perhaps with an exception. */
static PyObject *page_with(const Store *store, Slot old, PyObject *slots) {
    PyObject *reference = tuple_of(2, (uint64_t[]){old.address, old.checksum}), *before, *page = NULL;
    if (!reference) return NULL;
    if (!memcmp(&old, ZEROS, sizeof old)) before = PyBytes_FromStringAndSize(ZEROS, BLOCK);
    else if (!(before = Py_XNewRef(PyDict_GetItem(store->cached, reference))))
        before = PyObject_CallFunctionObjArgs(store->load, reference, NULL);
    if (before && before != Py_None) page = PyObject_CallFunctionObjArgs(store->spilled, before, slots, NULL);
    if (page && (PyBytes_Size(page) != BLOCK || !memcmp(PyBytes_AsString(page), ZEROS, BLOCK))) Py_CLEAR(page);
    Py_DECREF(reference);
    Py_XDECREF(before);
    return page;
}

/* Makes one page of what `block_writes.surplus` has found. */
static int spill_page(const Store *store, Draft *draft, PyObject *key, PyObject *found) {
    PyObject *rest, *slots, *old_bytes;
    int was_private, was_shared;
    if (!PyArg_ParseTuple(found, "SSSii", &rest, &slots, &old_bytes, &was_private, &was_shared)) return -1;
    Py_ssize_t left = PyList_Size(store->pools[PAGE_POOL]) - PyList_Size(draft->used[PAGE_POOL]);
    if (was_shared || left <= 0 || PyBytes_Size(old_bytes) != sizeof(Slot)) return missing();
    Slot old, new = {0};
    memcpy(&old, PyBytes_AsString(old_bytes), sizeof old);
    PyObject *address = PyList_GetItem(store->pools[PAGE_POOL], left - 1);
    PyObject *page = to_number(address, &new.address) < 0 ? NULL : page_with(store, old, slots);
    if (!page) return missing();
    new.checksum = XXH3_64bits(PyBytes_AsString(page), BLOCK) ?: 1;
    PyObject *record = Py_NewRef(rest);
    PyBytes_ConcatAndDel(&record, PyBytes_FromStringAndSize((char *)&new, sizeof new));
    PyObject *spill = PyBytes_FromStringAndSize((char *)(Slot[]){new, old}, 2 * sizeof(Slot));
    PyBytes_Concat(&spill, slots);
    int is_noted = append_new(draft->parts[SPILLS], spill) == 1 && record &&
                   PyDict_SetItem(draft->parts[PUTS], key, record) == 0 &&
                   PyDict_SetItem(draft->pages, address, page) == 0 &&
                   PyList_Append(draft->used[PAGE_POOL], address) == 0;
    Py_XDECREF(record);
    Py_DECREF(page);
    if (!is_noted) return -1;
    return was_private ? append_new(draft->parts[FREED], PyLong_FromUnsignedLong(old.address)) : 1;
}

static int spill_all(const Store *store, Draft *draft) {
    PyObject *key;
    int status = 1;
    for (Py_ssize_t at = 0; status == 1 && PyDict_Next(draft->overfull, &at, &key, NULL);)
        for (int has_surplus = 1; status == 1 && has_surplus;) {
            PyObject *record = PyDict_GetItem(draft->parts[PUTS], key);
            PyObject *found = PyObject_CallFunction(store->surplus, "Ol", record, store->most_slots);
            if (!found) return -1;
            if ((has_surplus = found != Py_None)) status = spill_page(store, draft, key, found);
            Py_DECREF(found);
        }
    return status;
}

/* Returns at least the bytes that effects take in an append's header, as `Journal.measure` does.
 * It raises if a key, a record or a spill is not `bytes`. */
static int64_t most_header_bytes(PyObject *const *parts) {
    int64_t size = OVERHEAD + 16 * PyDict_Size(parts[LOGGED]);
    size += 8 * (PyList_Size(parts[TAKEN]) + PyList_Size(parts[FREED]));
    PyObject *key, *value;
    for (Py_ssize_t at = 0; PyDict_Next(parts[PUTS], &at, &key, &value);)
        size += 8 + PyBytes_Size(key) + PyBytes_Size(value);
    for (Py_ssize_t i = 0; i < PyList_Size(parts[SPILLS]); i++)
        size += 8 + PyBytes_Size(PyList_GetItem(parts[SPILLS], i));
    return size;
}

static int accept_draft(Store *store, Draft *draft) {
    PyObject **parts = draft->parts;
    Log *log = store->log;
    for (int i = 0; i < POOLS; i++)
        if (add_all(parts[TAKEN], draft->used[i]) < 0) return -1;
    int64_t size = 2 * most_header_bytes(parts) * BLOCK / PIECE + PyDict_Size(parts[LOGGED]) * BLOCK;
    int64_t blocks = PyDict_Size(parts[LOGGED]) + PyDict_Size(draft->pages);
    if (size > log->room_bytes || blocks > log->room_blocks) return 0;
    log->room_bytes -= size;
    log->room_blocks -= blocks;
    log->open_bytes += size;
    if (show_writes(&store->view, parts[PUTS], draft->pages, parts[LOGGED]) < 0) return -1;
    if (add_all(store->changes, parts[PUTS]) < 0 || add_all(store->unwritten, parts[LOGGED]) < 0 ||
        add_all(store->unwritten, draft->pages) < 0 || add_all(store->new_pages, draft->pages) < 0)
        return -1;
    for (int i = 0; i < POOLS; i++) {
        Py_ssize_t used = PyList_Size(draft->used[i]), end = PyList_Size(store->pools[i]);
        if (used && PyList_SetSlice(store->pools[i], end - used, end, NULL) < 0) return -1;
    }
    for (int i = 0; i < PARTS; i++)
        if (add_all(store->open[i], parts[i]) < 0 || add_all(store->accepted[i], parts[i]) < 0) return -1;
    return 1;
}

/* -- appends ---------------------------------------------------------------------------------- */

/* Writes a list of strings as `strings.join` does: their number, their lengths, and then themselves. */
typedef struct {
    char *next_length, *start, *end;
} Strings;

static Strings begin_strings(char *at, Py_ssize_t count) {
    store_number(at, 4, (uint64_t)count);
    char *first = at + 4 * (1 + count);
    return (Strings){at + 4, first, first};
}

static void end_string(Strings *strings) {
    store_number(strings->next_length, 4, (uint64_t)(strings->end - strings->start));
    strings->next_length += 4;
    strings->start = strings->end;
}

static void add_number(Strings *strings, int64_t number) { strings->end = mempcpy(strings->end, &number, 8); }

static void add_string(Strings *strings, PyObject *bytes) {
    strings->end = mempcpy(strings->end, PyBytes_AsString(bytes), (size_t)PyBytes_Size(bytes));
    end_string(strings);
}

/* Writes what `Effects.encode` returns for the open append, and returns its end. */
static char *encode_effects(const Store *store, char *out) {
    PyObject *const *parts = store->open, *item;
    Strings all = begin_strings(out, 5 + 2 * PyDict_Size(parts[PUTS]));
    add_number(&all, store->objects);
    end_string(&all);
    for (Py_ssize_t at = 0; PyDict_Next(parts[LOGGED], &at, &item, NULL);) add_number(&all, PyLong_AsLong(item));
    end_string(&all);
    for (int part = TAKEN; part <= FREED; part++) {
        for (Py_ssize_t i = 0; i < PyList_Size(parts[part]); i++)
            add_number(&all, PyLong_AsLong(PyList_GetItem(parts[part], i)));
        end_string(&all);
    }
    Strings spills = begin_strings(all.end, PyList_Size(parts[SPILLS]));
    for (Py_ssize_t i = 0; i < PyList_Size(parts[SPILLS]); i++) add_string(&spills, PyList_GetItem(parts[SPILLS], i));
    all.end = spills.end;
    end_string(&all);
    for (Py_ssize_t at = 0; PyDict_Next(parts[PUTS], &at, &item, NULL);) add_string(&all, item);
    for (Py_ssize_t at = 0; PyDict_Next(parts[PUTS], &at, NULL, &item);) add_string(&all, item);
    return all.end;
}

/* Copies the open append's data side by side, and writes the checksum of each block. */
static int copy_blocks(const Store *store, char *out, char *checksums) {
    PyObject *block;
    for (Py_ssize_t at = 0; PyDict_Next(store->open[LOGGED], &at, NULL, &block); out += BLOCK, checksums += 8) {
        Py_buffer data;
        if (PyObject_GetBuffer(block, &data, PyBUF_SIMPLE) < 0) return -1;
        int is_whole = data.len == BLOCK;
        if (is_whole) store_number(checksums, 8, XXH3_64bits(memcpy(out, data.buf, BLOCK), BLOCK));
        PyBuffer_Release(&data);
        if (!is_whole) return succeeded(PyErr_Format(PyExc_ValueError, "invalid block"));
    }
    return 1;
}

/* Writes each block of a header twice. */
static void copy_header(const Store *store, const char *header, size_t size, size_t blocks, char *out) {
    for (size_t at = 0; at < size; at += PIECE) {
        HeaderBlock block = {.position = (uint64_t)store->log->head, .at = (uint32_t)at,
                             .header_bytes = (uint32_t)size, .blocks = (uint32_t)blocks};
        memcpy(block.piece, header + at, Py_MIN(size - at, (size_t)PIECE));
        block.checksum = XXH3_64bits_withSeed((char *)&block + 8, BLOCK - 8, store->nonce);
        out = mempcpy(mempcpy(out, &block, BLOCK), &block, BLOCK);
    }
}

/* Writes the open append into the writer's buffer, as `Ring.encode` would make it. Returns its
 * bytes, 0 if those are more than `most_bytes`, or -1 with an exception. */
static int64_t encode_open(const Store *store, int64_t most_bytes) {
    size_t blocks = (size_t)PyDict_Size(store->open[LOGGED]), room = (size_t)most_header_bytes(store->open);
    if (PyErr_Occurred()) return -1;
    char *header = PyMem_Malloc(room), *out = store->buffer.buf;
    if (!header) return succeeded(PyErr_NoMemory());
    size_t size = (size_t)(encode_effects(store, header + 8 * blocks) - header);
    size_t data_start = (size + PIECE - 1) / PIECE * 2 * BLOCK;
    int64_t length = (int64_t)(data_start + blocks * BLOCK);
    if (length > most_bytes) length = 0;
    else if (copy_blocks(store, out + data_start, header) == 1) copy_header(store, header, size, blocks, out);
    PyMem_Free(header);
    return PyErr_Occurred() ? -1 : length;
}

/* Like `DirectWriter.start`, for what is in its buffer. */
static int submit(const Store *store, int bell, int64_t length, int64_t offset) {
    struct iocb request = {
        .aio_lio_opcode = IOCB_CMD_PWRITE, .aio_fildes = (uint32_t)store->fd,
        .aio_buf = (uintptr_t)store->buffer.buf, .aio_nbytes = (uint64_t)length, .aio_offset = offset,
        .aio_flags = IOCB_FLAG_RESFD, .aio_resfd = (uint32_t)bell,
    };
    long count;
    Py_BEGIN_ALLOW_THREADS
    count = syscall(SYS_io_submit, store->context, 1L, (struct iocb *[]){&request});
    Py_END_ALLOW_THREADS
    return count == 1;
}

static int start_append(Store *store, int bell) {
    Log *log = store->log;
    if (!log->may_start) return 0;
    int64_t offset = log->head % store->log_blocks * BLOCK;
    int64_t length = encode_open(store, Py_MIN(store->direct_bytes, store->log_blocks * BLOCK - offset));
    if (length <= 0 || !submit(store, bell, length, offset)) return missing();
    log->head = log->rows_end = log->head + length / BLOCK;
    log->room_bytes -= length - log->open_bytes;
    log->open_bytes = log->is_due = 0;
    log->state = WRITING;
    if (append_new(store->sealed, Py_BuildValue("lN", log->head, PyDict_Copy(store->open[LOGGED]))) < 0) return -1;
    for (int i = 0; i < PARTS; i++)
        if (i < TAKEN) PyDict_Clear(store->open[i]);
        else if (PyList_SetSlice(store->open[i], 0, PY_SSIZE_T_MAX, NULL) < 0) return -1;
    return store->objects ? set_attribute(store->open_effects, "objects", store->objects = 0) : 1;
}

static int finish_append(Store *store, int bell) {
    Log *log = store->log;
    struct io_event event;
    uint64_t rings;
    if (log->state != WRITING) return 0;
    if (syscall(SYS_io_getevents, store->context, 1L, 1L, &event, &(struct timespec){0}) != 1) return 0;
    /* After a failure, the bell stays readable. So Python comes and finds the result. */
    if (event.res != (log->head - log->durable) * BLOCK || read(bell, &rings, sizeof rings) < 0)
        return set_attribute(store->writer, "result", event.res) < 0 ? -1 : 0;
    log->confirmed = log->durable;
    log->durable = log->head;
    log->state = IDLE;
    return 1;
}

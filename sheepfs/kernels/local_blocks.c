/* Local reads whose data goes to Python. See the twin, local_blocks.py. */
#include "local_blocks.h"

#include <pthread.h>
#include <sys/eventfd.h>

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
    Node node = node_of(open);
    *batch = (Batch){.ranges = Py_NewRef(ranges), .node = node, .epoch = epoch};
    if (prepare(&node, ranges, batch->rows, &batch->count) == 0) return batch;
    drop(batch);
    return NULL;
}

static int end(const Open *open, const Batch *batch, PyObject *served, PyObject *cold) {
    for (size_t i = 0; i < batch->count; i++)
        if (deliver(&batch->rows[i], batch->ranges, served, cold) < 0) return -1;
    return note_wanted(open, batch);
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

/* Has a batch read directly into a memoryview, if its only row is whole blocks of that size. */
static int read_into(Batch *batch, PyObject *into) {
    /* A view of its own, which nobody else can release while a thread fills it. */
    PyObject *view = PyMemoryView_FromObject(into);
    Py_buffer buffer;
    if (!view || PyObject_GetBuffer(view, &buffer, PyBUF_WRITABLE) < 0) {
        Py_XDECREF(view);
        return -1;
    }
    Row *row = batch->rows;
    if (batch->count == 1 && row->length == row->count * BLOCK && row->length == (size_t)buffer.len) {
        Py_DECREF(row->data);
        row->data = Py_NewRef(view);
        row->bytes = buffer.buf;
        batch->node.is_direct = 1;
    }
    PyBuffer_Release(&buffer);
    Py_DECREF(view);
    return 0;
}

static PyObject *reader_start(Reader *self, PyObject *args) {
    PyObject *ranges, *into = Py_None;
    unsigned long long number, epoch;
    if (!PyArg_ParseTuple(args, "KKO!|O:start", &number, &epoch, &PyDict_Type, &ranges, &into))
        return NULL;
    Batch *batch = begin(&self->open, epoch, ranges);
    if (!batch) return NULL;
    if (into != Py_None && read_into(batch, into) < 0) {
        drop(batch);
        return NULL;
    }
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
    read_from_drive(batch);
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

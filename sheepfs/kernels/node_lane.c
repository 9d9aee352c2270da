/* The node's runs, and its side of the read lane. See the twin, node_lane.py, and lane.h for the results. */
#include "lane.h"
#include "node_commits.h"

enum { BURST = 256, MOST_SHOWN = 64 };
enum { FD, VDI, REQUEST, BEGAN_NS, LEFT, CLIENT, FRAME, DATA };

typedef struct {
    int fd;
    uint32_t vdi, epoch;
    PyObject *lease; /* NULL if it was refused. It keeps `find_places` alive. */
    PyObject *find_places;
    int64_t room;
    uint64_t least_token;
} Disk;
typedef struct {
    Run run;
    int ring, disk_count;
    size_t burst, shown;
    PyObject *start, *collect, *tickets, *flights, *done, *returned, *reports;
    Disk disks[MOST_LEASES];
    Commits commits;
} Node;

/* Returns a client's disk if Python leases it; else NULL, perhaps with an exception. */
static Disk *disk_of(Node *node, int fd, uint32_t vdi) {
    Disk *disk = node->disks;
    for (; disk < node->disks + node->disk_count; disk++)
        if (disk->fd == fd && disk->vdi == vdi) return disk->lease ? disk : NULL;
    if (node->disk_count == MOST_LEASES) return NULL;
    node->disk_count++;
    *disk = (Disk){.fd = fd, .vdi = vdi};
    PyObject *lease = PyObject_CallMethod(node->run.side, "lease_disk", "iI", fd, vdi);
    if (lease && lease != Py_None &&
        PyArg_ParseTuple(lease, "lIkO", &disk->room, &disk->epoch, &disk->least_token,
                         &disk->find_places)) {
        disk->lease = lease;
        return disk;
    }
    Py_XDECREF(lease);
    return NULL;
}

static int send_blocks(Node *node, Stream *stream, Header *header, PyObject *data) {
    uint64_t served = header->version;
    if (!data || !PyByteArray_Check(data) || served & ~mask_of((size_t)PyByteArray_Size(data) / BLOCK)) {
        PyErr_SetString(PyExc_ValueError, "rows and buffer do not fit");
        return -1;
    }
    char *blocks = PyByteArray_AsString(data);
    size_t count = (size_t)__builtin_popcountll(served);
    if (served == mask_of(count)) return send_frame(&node->run, stream, header, blocks, count * BLOCK);
    /* Not joined in place: the drive may still write between them. */
    char *joined = PyMem_Malloc(count * BLOCK), *end = joined;
    if (!joined) return succeeded(PyErr_NoMemory());
    for (; served; served >>= 1, blocks += BLOCK)
        if (served & 1) end = mempcpy(end, blocks, BLOCK);
    int status = send_frame(&node->run, stream, header, joined, count * BLOCK);
    PyMem_Free(joined);
    return status;
}

/* Returns the mask of the rows at which a read begins. */
static uint64_t first_rows(const char *rows, size_t count) {
    Row row, previous = {0};
    uint64_t firsts = 0;
    for (size_t i = 0; i < count && i < MAX_READS; i++, previous = row) {
        memcpy(&row, rows + i * sizeof row, sizeof row);
        int continues = i && row.oid == previous.oid && row.offset == (uint64_t)previous.offset + BLOCK;
        firsts |= (uint64_t)!continues << i;
    }
    return firsts;
}

static uint64_t requests_in(const char *rows, size_t count, uint64_t served) {
    return (uint64_t)__builtin_popcountll(first_rows(rows, count) & served);
}

static uint64_t whole_reads(const char *rows, size_t count, uint64_t cached) {
    uint64_t firsts = first_rows(rows, count), whole = 0, read = 0;
    for (size_t i = count; i--;) {
        read |= UINT64_C(1) << i;
        if (!(firsts >> i & 1)) continue;
        if ((cached & read) == read) whole |= read;
        read = 0;
    }
    return whole;
}

static PyObject *count_requests(PyObject *Py_UNUSED(module), PyObject *args) {
    const char *rows;
    Py_ssize_t size;
    uint64_t served;
    if (!PyArg_ParseTuple(args, "y#k:count_requests", &rows, &size, &served)) return NULL;
    return PyLong_FromUnsignedLong(requests_in(rows, (size_t)size / sizeof(Row), served));
}

/* `its` has the flight's numbers, up to LEFT. */
static int answer(Node *node, Stream *stream, Disk *disk, PyObject *flight, const uint64_t *its,
                  uint64_t served) {
    if (!served) return 1;
    Header header = {.op = READS | REPLY, .request = (uint32_t)its[REQUEST], .version = served};
    if (send_blocks(node, stream, &header, PyList_GetItem(flight, DATA)) < 0 ||
        set_number(flight, LEFT, its[LEFT] ^ served) < 0)
        return -1;
    int count = __builtin_popcountll(served);
    disk->room += count;
    char *frame;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(PyList_GetItem(flight, FRAME), &frame, &size) < 0) return -1;
    size_t rows = (size_t)size < sizeof header ? 0 : ((size_t)size - sizeof header) / sizeof(Row);
    uint64_t requests = rows ? requests_in(frame + sizeof header, rows, served) : 0;
    uint64_t done[] = {its[FD], its[VDI], requests, (uint64_t)count, (uint64_t)now_ns() - its[BEGAN_NS]};
    return append_new(node->done, tuple_of(5, done));
}

static int finish(Node *node, PyObject *ended) {
    uint64_t good, its[LEFT + 1];
    if (to_number(PyTuple_GetItem(ended, 1), &good) < 0) return -1;
    PyObject *ticket = PyTuple_GetItem(ended, 0);
    PyObject *flight = PyLong_Check(ticket) ? PyDict_GetItemWithError(node->flights, ticket) : NULL;
    if (!flight) return missing();
    for (int i = 0; i <= LEFT; i++)
        if (to_number(PyList_GetItem(flight, i), &its[i]) < 0) return -1;
    if (its[LEFT] & ~good) return 0;
    Stream *stream = stream_of(&node->run, (int)its[FD], Py_None);
    if (!stream || stream->owner != PyList_GetItem(flight, CLIENT)) return missing();
    Disk *disk = disk_of(node, stream->fd, (uint32_t)its[VDI]);
    if (!disk) return missing();
    if (answer(node, stream, disk, flight, its, its[LEFT]) < 0) return -1;
    return PyDict_DelItem(node->flights, ticket) < 0 ? -1 : 1;
}

static int collect(Node *node) {
    PyObject *all = PyObject_CallNoArgs(node->collect);
    Py_ssize_t count = all ? PyList_Size(all) : -1;
    int status = count < 0 ? -1 : 1;
    for (Py_ssize_t i = 0; status > 0 && i < count; i++) {
        PyObject *ended = PyList_GetItem(all, i);
        if ((status = finish(node, ended))) continue;
        node->run.is_ending = 1;
        status = append_new(node->returned, Py_NewRef(ended));
    }
    Py_XDECREF(all);
    return status;
}

/* Returns the rows for the ring if all blocks have one; else NULL, perhaps with an exception. */
static PyObject *places_of(const Disk *disk, const char *rows, size_t size) {
    PyObject *found = PyObject_CallFunction(disk->find_places, "y#", rows, size), *places = NULL;
    uint64_t skipped;
    if (found && to_number(PyTuple_GetItem(found, 1), &skipped) == 0 && !skipped)
        places = Py_NewRef(PyTuple_GetItem(found, 0));
    Py_XDECREF(found);
    return places;
}

static int start(Node *node, Stream *stream, Disk *disk, const Header *header, const char *frame) {
    size_t size = header->length - sizeof *header, count = size / sizeof(Row);
    uint64_t its[] = {(uint64_t)stream->fd, header->vdi, header->request, (uint64_t)now_ns(), mask_of(count)};
    uint64_t cached;
    PyObject *places = places_of(disk, frame + sizeof *header, size), *flight = NULL;
    PyObject *ticket = places ? PyIter_Next(node->tickets) : NULL;
    /* Not cleared: a block is sent only after the ring has filled and verified it. */
    PyObject *data = ticket ? PyByteArray_FromStringAndSize(NULL, (Py_ssize_t)count * BLOCK) : NULL;
    PyObject *mask = data ? PyObject_CallFunctionObjArgs(node->start, places, data, ticket, NULL) : NULL;
    if (mask && mask != Py_None && to_number(mask, &cached) == 0)
        flight = Py_BuildValue("[kkkkkOy#O]", its[FD], its[VDI], its[REQUEST], its[BEGAN_NS],
                               its[LEFT], stream->owner, frame, (Py_ssize_t)header->length, data);
    int status;
    if (flight && PyDict_SetItem(node->flights, ticket, flight) == 0) {
        stream->last_request = header->request;
        disk->room -= (int64_t)count;
        node->burst += count;
        status = answer(node, stream, disk, flight, its, whole_reads(frame + sizeof *header, count, cached));
    } else status = missing();
    Py_XDECREF(places);
    Py_XDECREF(ticket);
    Py_XDECREF(data);
    Py_XDECREF(mask);
    Py_XDECREF(flight);
    return status;
}

static int report(Node *node, int fd, const Header *header, const char *rows, size_t size) {
    node->shown += requests_in(rows, size / sizeof(Row), UINT64_MAX);
    if (node->shown >= MOST_SHOWN) node->run.is_ending = 1;
    return append_new(node->reports, Py_BuildValue("iIIy#", fd, header->vdi, header->span, rows, size));
}

static int take(Run *run, Stream *stream, const Header *header, const char *frame) {
    Node *node = (Node *)run;
    size_t size = header->length - sizeof *header;
    if (header->request <= stream->last_request || stream->unsent || node->burst >= BURST) return 0;
    if (header->op != READS) {
        node->burst++;
        return node->commits.side ? take_commit(&node->commits, stream, header, frame) : 0;
    }
    if (header->flags & ~(FLAG_READER | FLAG_SHOW)) return 0;
    if (header->span && !(header->flags & FLAG_SHOW)) return 0;
    if (!size || size % sizeof(Row) || size > MAX_READS * sizeof(Row)) return 0;
    Disk *disk = disk_of(node, stream->fd, header->vdi);
    if (!disk || disk->room <= 0) return missing();
    if (header->epoch != disk->epoch || (header->token && header->token < disk->least_token)) return 0;
    int status = start(node, stream, disk, header, frame);
    if (status == 1 && header->flags & FLAG_SHOW)
        status = report(node, stream->fd, header, frame + sizeof *header, size);
    return status == 1 ? collect(node) : status;
}

static int end_round(Run *run) { return end_commit_round(&((Node *)run)->commits); }

static int serve_descriptor(Run *run, int fd) {
    Node *node = (Node *)run;
    Commits *commits = &node->commits;
    run->end_round = end_round;
    if (fd == commits->bell) return hear_bell(commits);
    if (fd == node->ring) return collect(node);
    node->burst = 0;
    Stream *stream = stream_of(run, fd, Py_None);
    if (!stream) return missing();
    if (!commits->side) return receive(run, stream, MAX_READS * sizeof(Row), take);
    int status = receive(run, stream, LARGEST_PAYLOAD, take);
    return status < 0 || end_batch(commits, stream) < 0 ? -1 : status;
}

static PyObject *serve(PyObject *Py_UNUSED(module), PyObject *args) {
    Node node; /* Not cleared as a whole: most runs use little of it. */
    PyObject *epoll, *commits;
    double timeout_s;
    if (!PyArg_ParseTuple(args, "OdO(iOOOOOOOO):serve", &epoll, &timeout_s, &node.run.side, &node.ring,
                          &node.start, &node.collect, &node.tickets, &node.flights, &node.done,
                          &node.returned, &node.reports, &commits) ||
        begin_commits(&node.commits, &node.run, commits) < 0)
        return NULL;
    if (!PyIter_Check(node.tickets)) return PyErr_Format(PyExc_TypeError, "tickets must be an iterator");
    node.disk_count = 0;
    node.shown = 0;
    PyObject *events = loop(&node.run, epoll, timeout_s, serve_descriptor, node.ring);
    for (int i = 0; i < node.disk_count; i++) Py_XDECREF(node.disks[i].lease);
    end_commits(&node.commits);
    return events;
}

static PyMethodDef methods[] = {
    {"serve", serve, METH_VARARGS, NULL},
    {"count_requests", count_requests, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT, .m_name = "_node_lane", .m_size = -1, .m_methods = methods,
};

PyMODINIT_FUNC PyInit__node_lane(void) { return PyModule_Create(&module); }

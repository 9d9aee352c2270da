/* A node's side of the commit lane: frames of writes and flushes, and their replies.
 * See the twin, node_commits.py, and lane.h for the results. Include lane.h first. */
#include "node_store.h"

/* As in sheepfs/core/wire.py and geometry.py. */
enum { WRITE = 5, FLUSH = 7, ACKS = 19, WRITES = 29, MAX_WRITES = 64, OBJECT = 4 << 20 };
enum { FLAG_BEHIND = 1, FLAG_FLUSH = 1, FLAG_ROOM = 1, FLAG_EARLY = 4 };
enum { LARGEST_PAYLOAD = (128 << 10) + MAX_WRITES * sizeof(Header) };
enum { MOST_FLUSHES = 256, MOST_HELD_ACKS = 16, REQUEST_COST = 8 << 10 };
/* The items of a `Flush`. */
enum { FLUSH_END, FLUSH_FD, FLUSH_REQUEST, FLUSH_FLAGS, FLUSH_BEGAN_NS, FLUSH_CLIENT, FLUSH_VDI };

typedef struct {
    int fd, is_leased;
    uint32_t vdi;
    uint64_t least_token;
    int64_t most_cost;
} WrittenDisk;
typedef struct {
    Run *run;
    PyObject *side, *has_room, *flushes, *written, *flushed;
    int bell, flush_follows, disk_count;
    PyObject *lease; /* NULL until it is asked for; None if it was refused. */
    uint32_t epoch;
    PyObject *serving, *held, *awaited;
    Store store;
    struct {
        PyObject *acks; /* NULL until it is needed. */
        int is_hurried;
    } clients[MOST_LEASES]; /* In the order of the run's streams. */
    WrittenDisk disks[MOST_LEASES];
} Commits;
/* The writes of a frame. */
typedef struct {
    size_t count, data_bytes;
    Header writes[MAX_WRITES];
} Batch;

/* -- leases ----------------------------------------------------------------------------------- */

/* `shared` is None in a node that has only the read lane. `side` stays NULL then. */
static int begin_commits(Commits *commits, Run *run, PyObject *shared) {
    *commits = (Commits){.run = run, .bell = -1};
    if (shared == Py_None) return 1;
    int is_valid = PyArg_ParseTuple(shared, "OiOO!OO", &commits->side, &commits->bell, &commits->has_room,
                                    &PyList_Type, &commits->flushes, &commits->written, &commits->flushed);
    return is_valid ? 1 : -1;
}

static void end_commits(Commits *commits) {
    release_store(&commits->store);
    Py_XDECREF(commits->lease);
    for (int i = 0; i < MOST_LEASES; i++) Py_XDECREF(commits->clients[i].acks);
}

static int lease_node(Commits *commits) {
    if (!commits->lease) {
        PyObject *store, *lease = commits->lease = PyObject_CallMethod(commits->side, "lease_node", NULL);
        if (!lease || lease == Py_None) return missing();
        if (!PyArg_ParseTuple(lease, "IOOOO", &commits->epoch, &commits->serving, &commits->held,
                              &commits->awaited, &store) ||
            borrow_store(&commits->store, store) < 0)
            return -1;
    }
    return commits->lease == Py_None || is_true(PyObject_CallNoArgs(commits->store.failure)) ? missing() : 1;
}

/* Returns a client's disk if Python leases it; else NULL, perhaps with an exception. */
static WrittenDisk *lease_writes(Commits *commits, const Stream *stream, uint32_t vdi) {
    WrittenDisk *disk = commits->disks;
    for (; disk < commits->disks + commits->disk_count; disk++)
        if (disk->fd == stream->fd && disk->vdi == vdi) return disk->is_leased ? disk : NULL;
    if (commits->disk_count == MOST_LEASES) return NULL;
    commits->disk_count++;
    *disk = (WrittenDisk){.fd = stream->fd, .vdi = vdi};
    PyObject *lease = PyObject_CallMethod(commits->side, "lease_writes", "OI", stream->owner, vdi);
    disk->is_leased = lease && lease != Py_None && PyArg_ParseTuple(lease, "kl", &disk->least_token, &disk->most_cost);
    Py_XDECREF(lease);
    return disk->is_leased ? disk : NULL;
}

/* -- replies ---------------------------------------------------------------------------------- */

/* Returns the list of a client's unsent acknowledgements, or NULL with an exception. */
static PyObject *acks_of(Commits *commits, const Stream *stream) {
    PyObject **acks = &commits->clients[stream - commits->run->streams].acks;
    if (!*acks) *acks = PyObject_GetAttrString(stream->owner, "acks");
    return *acks;
}

static void hurry(Commits *commits, const Stream *stream) {
    commits->clients[stream - commits->run->streams].is_hurried = 1;
}

static int acknowledge(Commits *commits, const Stream *stream, uint64_t request) {
    PyObject *acks = acks_of(commits, stream);
    return acks ? append_new(acks, PyLong_FromUnsignedLong(request)) : -1;
}

static int queue_acks(Commits *commits, Stream *stream) {
    PyObject *acks = acks_of(commits, stream);
    int has_room = acks ? is_true(PyObject_CallNoArgs(commits->has_room)) : -1;
    Py_ssize_t count = has_room < 0 ? -1 : PyList_Size(acks);
    if (count < 0) return -1;
    size_t size = (size_t)count * sizeof(uint32_t);
    uint32_t *numbers = PyMem_Malloc(size);
    if (!numbers) return succeeded(PyErr_NoMemory());
    for (Py_ssize_t i = 0; i < count; i++) numbers[i] = (uint32_t)PyLong_AsUnsignedLong(PyList_GetItem(acks, i));
    Header header = {.op = ACKS | REPLY, .flags = has_room ? FLAG_ROOM : 0};
    int status = PyErr_Occurred() ? -1 : queue_frame(stream, &header, numbers, size);
    PyMem_Free(numbers);
    return status < 0 || PyList_SetSlice(acks, 0, count, NULL) < 0 ? -1 : 1;
}

static int answer_flushes(Commits *commits) {
    while (PyList_Size(commits->flushes)) {
        PyObject *flush = PyList_GetItem(commits->flushes, 0);
        uint64_t its[FLUSH_CLIENT];
        if (to_numbers(flush, FLUSH_CLIENT, its) < 0) return -1;
        if (its[FLUSH_END] > (uint64_t)commits->store.log->durable) break;
        Stream *stream = stream_of(commits->run, (int)its[FLUSH_FD], Py_None);
        if (!stream || stream->owner != PyTuple_GetItem(flush, FLUSH_CLIENT)) return missing();
        if (its[FLUSH_FLAGS] & FLAG_BEHIND) {
            if (acknowledge(commits, stream, its[FLUSH_REQUEST]) < 0) return -1;
            hurry(commits, stream);
        } else {
            Header header = {.op = FLUSH | REPLY, .request = (uint32_t)its[FLUSH_REQUEST]};
            if (queue_frame(stream, &header, "", 0) < 0) return -1;
        }
        if (append_new(commits->flushed, PyLong_FromLong(now_ns() - (int64_t)its[FLUSH_BEGAN_NS])) < 0 ||
            PyList_SetSlice(commits->flushes, 0, 1, NULL) < 0)
            return -1;
    }
    return 1;
}

/* -- requests --------------------------------------------------------------------------------- */

/* Finds the writes of a frame, whose data is at its end. 0: the frame is not for this lane. */
static int parse_batch(const Header *header, const char *frame, Batch *batch) {
    size_t size = header->length - sizeof *header;
    batch->count = batch->data_bytes = 0;
    if (header->op == WRITE) {
        batch->writes[batch->count++] = *header;
        batch->data_bytes = size;
        return header->span == size;
    }
    if (header->oid || header->flags & ~FLAG_FLUSH) return 0;
    if (header->op == FLUSH) return !size;
    if (header->op != WRITES || !header->span || header->span > Py_MIN(MAX_WRITES, size / sizeof *header)) return 0;
    batch->count = header->span;
    memcpy(batch->writes, frame + sizeof *header, batch->count * sizeof *header);
    uint32_t last = header->request;
    for (const Header *write = batch->writes; write < batch->writes + batch->count; write++) {
        if (write->op != WRITE || write->request <= last) return 0;
        last = write->request;
        batch->data_bytes += write->span;
    }
    return batch->count * sizeof *header + batch->data_bytes == size;
}

static int is_plain(const Commits *commits, const WrittenDisk *disk, const Header *write) {
    if (write->flags & ~FLAG_EARLY || write->vdi != disk->vdi) return 0;
    if (write->token < disk->least_token || write->epoch != commits->epoch) return 0;
    if (!write->span || write->span >= commits->store.large_bytes) return 0;
    if ((write->offset | write->span) % BLOCK || (uint64_t)write->offset + write->span > OBJECT) return 0;
    if (write->version <= write->prev) return 0;
    PyObject *group = tuple_of(2, (uint64_t[]){write->pool, write->pg});
    PyObject *oid = group ? PyLong_FromUnsignedLong(write->oid) : NULL;
    int passes = oid && PySequence_Contains(commits->serving, group) == 1 &&
                 PySequence_Contains(commits->held, oid) == 0 && PySequence_Contains(commits->awaited, oid) == 0;
    Py_XDECREF(group);
    Py_XDECREF(oid);
    return passes ? 1 : missing();
}

static int is_full(const Store *store) { return store->log->open_bytes >= store->append_blocks * BLOCK; }

static int apply_batch(Commits *commits, const WrittenDisk *disk, const Batch *batch, const char *data) {
    Draft draft;
    int status = begin_draft(&draft);
    for (const Header *write = batch->writes; status == 1 && write < batch->writes + batch->count; write++) {
        status = is_plain(commits, disk, write);
        if (status == 1) status = plan_write(&commits->store, &draft, write, data);
        data += write->span;
    }
    if (status == 1) status = spill_all(&commits->store, &draft);
    if (status == 1) status = accept_draft(&commits->store, &draft);
    drop_draft(&draft);
    return status;
}

static int acknowledge_batch(Commits *commits, const Stream *stream, const Batch *batch) {
    for (const Header *write = batch->writes; write < batch->writes + batch->count; write++) {
        if (acknowledge(commits, stream, write->request) < 0) return -1;
        if (!(write->flags & FLAG_EARLY)) hurry(commits, stream);
    }
    return 1;
}

static int add_flush(Commits *commits, const Stream *stream, const Header *header, int64_t began_ns) {
    Log *log = commits->store.log;
    int64_t end = log->rows_end;
    if (PyDict_Size(commits->store.open[PUTS])) {
        end = log->head + 1;
        log->is_due = 1;
    }
    return append_new(commits->flushes, Py_BuildValue("liIilOI", end, stream->fd, header->request,
                                                      header->flags, began_ns, stream->owner, header->vdi));
}

static int take_commit(Commits *commits, Stream *stream, const Header *header, const char *frame) {
    int64_t began_ns = now_ns();
    Batch batch;
    if (!parse_batch(header, frame, &batch)) return 0;
    int is_flush = header->op == FLUSH || (header->op == WRITES && header->flags);
    if (lease_node(commits) < 1 || is_full(&commits->store)) return missing();
    WrittenDisk *disk = lease_writes(commits, stream, is_flush ? header->vdi : batch.writes[0].vdi);
    if (!disk) return missing();
    if (is_flush && (header->token < disk->least_token || PyList_Size(commits->flushes) >= MOST_FLUSHES)) return 0;
    if (batch.count) {
        int64_t cost = (int64_t)(batch.count * REQUEST_COST + header->length - sizeof *header);
        const char *data = frame + header->length - batch.data_bytes;
        if (cost > disk->most_cost || apply_batch(commits, disk, &batch, data) < 1) return missing();
        if (acknowledge_batch(commits, stream, &batch) < 0 ||
            append_new(commits->written, Py_BuildValue("OIlkkl", stream->owner, disk->vdi, cost, batch.count,
                                                       batch.data_bytes, now_ns() - began_ns)) < 0)
            return -1;
    }
    stream->last_request = batch.count ? batch.writes[batch.count - 1].request : header->request;
    commits->flush_follows = is_flush && header->flags & FLAG_BEHIND;
    return is_flush ? add_flush(commits, stream, header, began_ns) : 1;
}

static int end_batch(Commits *commits, const Stream *stream) {
    PyObject *acks = acks_of(commits, stream);
    Py_ssize_t count = acks ? PyList_Size(acks) : -1;
    if (count > (commits->flush_follows ? MOST_HELD_ACKS : 0)) hurry(commits, stream);
    commits->flush_follows = 0;
    return count < 0 ? -1 : 1;
}

static int hear_bell(Commits *commits) {
    return lease_node(commits) < 1 ? missing() : finish_append(&commits->store, commits->bell);
}

static int end_commit_round(Commits *commits) {
    Run *run = commits->run;
    Store *store = &commits->store;
    if (store->log) {
        if (answer_flushes(commits) < 1 || is_full(store)) run->is_ending = 1;
        if (store->log->is_due && store->log->state == IDLE && !run->is_ending)
            run->is_ending = start_append(store, commits->bell) < 1;
        if (PyErr_Occurred()) return -1;
    }
    for (int i = 0; i < run->stream_count; i++) {
        if (commits->clients[i].is_hurried && queue_acks(commits, &run->streams[i]) < 0) return -1;
        commits->clients[i].is_hurried = 0;
    }
    return 1;
}

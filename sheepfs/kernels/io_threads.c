/* Threads that read local files and answer the kernel for a mount's loop. See the twin, io_threads.py.
 *
 * Always holds:
 * - Only `work` runs without the GIL. It touches no Python object, and frees nothing.
 * - No system call is made under the mutex, so the loop never waits for one.
 */
#define PY_SSIZE_T_CLEAN
#include "integers.h"
#include "local_blocks.h"

#include <linux/fuse.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <sys/eventfd.h>
#include <time.h>

enum { JOB_REQUESTS = 8, JOB_BYTES = 256 << 10, MOST_JOBS = 256, MOST_TALLIES = 128 };
enum { LARGE = 32 << 10, REQUEST_COST = 8 << 10 };
/* The items of the twin's `Files.load`. */
enum { REQUESTS, BYTES, TOTAL_COST, SAMPLE_AT_NS, LOAD_ITEMS };
typedef enum { WAITING, SERVED, GIVEN_BACK, COLLECTED } Stage;
typedef enum { NO_NEWS, ACCEPTED, REFUSED } Receipt;

/* The twin's `READ`. */
typedef struct {
    uint64_t fh, unique, offset, size, began_ns, oid;
} Read;
typedef struct {
    Read read; /* A plain reply has only `unique` and `size`. */
    uint64_t took_ns;
    PyObject *payload; /* Of a plain reply. It keeps `reply` alive. */
    char *reply;
    _Atomic Stage stage;
    _Atomic Receipt receipt;
} Request;
typedef struct Job {
    struct Job *next_queued;
    int count;
    size_t size;
    Request requests[JOB_REQUESTS];
    atomic_int is_done; /* Its thread's last access. */
    /* The rest is only for reads. */
    PyObject *files; /* It keeps `owner` alive. */
    PyObject *owner;
    Open open;
    Py_buffer load;
    int64_t most_requests, most_bytes, sample_ns;
    Batch *batch;
} Job;
typedef struct {
    uint64_t fh, kind, count, size, total_ns, longest_ns;
} Tally;
typedef struct {
    PyObject_HEAD
    int device, bell, most_running;
    /* Only the loop uses these. The jobs from `flushed` on are still being filled. */
    PyObject *forget, *tallied;
    Job *jobs[MOST_JOBS];
    Tally tallies[MOST_TALLIES];
    int job_count, flushed, tally_count;
    Py_ssize_t answered;
    /* The mutex guards these. Each thread is idle, running or at a drive. */
    pthread_mutex_t mutex;
    Job *first, *last;
    int idle, running, lacking, is_closed;
    sem_t wake;
    atomic_int is_muted;
} Threads;

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

/* A thread and the loop may both try this. The one that succeeds decides who answers. */
static int decide(Request *request, Stage stage) {
    Stage expected = WAITING;
    return atomic_compare_exchange_strong(&request->stage, &expected, stage);
}

/* Releases the mutex, and wakes up to `wanted` threads. */
static void unlock_and_wake(Threads *self, int wanted) {
    int room = self->is_closed ? self->idle : Py_MIN(self->idle, self->most_running - self->running);
    int count = Py_MAX(0, Py_MIN(wanted, room));
    self->idle -= count;
    self->running += count;
    pthread_mutex_unlock(&self->mutex);
    while (count--) sem_post(&self->wake);
}

/* -- in a thread -- */

static void ring(Threads *self, int is_urgent) {
    if (is_urgent || !self->is_muted) eventfd_write(self->bell, 1);
}

static void write_reply(Threads *self, Request *request, char *data) {
    struct fuse_out_header header = {(uint32_t)(sizeof header + request->read.size), 0, request->read.unique};
    struct iovec parts[] = {{&header, sizeof header}, {data, request->read.size}};
    request->receipt = writev(self->device, parts, 2) > 0 ? ACCEPTED : REFUSED;
}

static int is_cold(const Row *row) { return row->result == COLD || row->result == COLD_PAGE; }

/* Answers or gives back each read that need not wait for the drive. Returns whether it gave any back. */
static int answer_reads(Threads *self, Job *job) {
    int has_given_back = 0;
    validate(job->batch, job->open.lock);
    for (int i = 0; i < job->count; i++) {
        Request *request = &job->requests[i];
        Row *row = &job->batch->rows[i];
        if (request->stage != WAITING) continue;
        request->took_ns = (uint64_t)now_ns() - request->read.began_ns;
        if (row->result == DECLINED) has_given_back |= decide(request, GIVEN_BACK);
        if (row->result == GOOD && decide(request, SERVED)) write_reply(self, request, row->bytes);
    }
    return has_given_back;
}

/* Adds the cold reads to the drive's load and to `own`, or declines them. Needs the mutex. */
static void admit_cold(Threads *self, Job *job, int64_t now, int64_t own[BYTES + 1]) {
    int64_t *load = job->load.buf;
    int is_full = load[REQUESTS] >= job->most_requests || load[BYTES] >= job->most_bytes;
    int is_needed = self->idle + self->running <= self->most_running;
    for (Row *row = job->batch->rows; row < job->batch->rows + job->count; row++) {
        if (!is_cold(row)) continue;
        if (is_full || is_needed || now > load[SAMPLE_AT_NS]) {
            self->lacking |= is_needed && !is_full;
            load[SAMPLE_AT_NS] = now + job->sample_ns;
            row->result = DECLINED;
            continue;
        }
        own[REQUESTS] += row->result == COLD ? (int64_t)count_runs(row->slots, row->count) : 1;
        own[BYTES] += (int64_t)row->length;
    }
    load[REQUESTS] += own[REQUESTS];
    load[BYTES] += own[BYTES];
    load[TOTAL_COST] += own[REQUESTS] * REQUEST_COST + own[BYTES];
}

/* Returns whether the loop must hear at once of reads that were given back. */
static int do_reads(Threads *self, Job *job) {
    char data[JOB_BYTES];
    Slot slots[JOB_BYTES / BLOCK];
    Batch *batch = job->batch;
    for (size_t i = 0, block = 0; i < batch->count; block += batch->rows[i++].count) {
        batch->rows[i].bytes = data + block * BLOCK;
        batch->rows[i].slots = slots + block;
    }
    advance(batch, COLD_PAGE, CACHED, CACHED);
    int64_t own[BYTES + 1] = {0}, now = now_ns(), *load = job->load.buf;
    pthread_mutex_lock(&self->mutex);
    admit_cold(self, job, now, own);
    int needs_drive = own[BYTES] > 0;
    self->running -= needs_drive;
    unlock_and_wake(self, needs_drive && self->first);
    int has_given_back = answer_reads(self, job);
    if (!needs_drive) return has_given_back;
    if (own[BYTES] < (int64_t)job->size || has_given_back) ring(self, has_given_back);
    read_from_drive(batch);
    pthread_mutex_lock(&self->mutex);
    load[REQUESTS] -= own[REQUESTS];
    load[BYTES] -= own[BYTES];
    self->running++;
    pthread_mutex_unlock(&self->mutex);
    return answer_reads(self, job);
}

/* Waits for a job. Returns NULL once the threads are closed and no job is left. */
static Job *next_job(Threads *self) {
    pthread_mutex_lock(&self->mutex);
    while (!self->first && !self->is_closed) {
        self->running--;
        self->idle++;
        pthread_mutex_unlock(&self->mutex);
        while (sem_wait(&self->wake)) continue;
        pthread_mutex_lock(&self->mutex);
    }
    Job *job = self->first;
    if (job) self->first = job->next_queued;
    else self->running--;
    pthread_mutex_unlock(&self->mutex);
    return job;
}

static PyObject *threads_work(Threads *self, PyObject *Py_UNUSED(none)) {
    Py_BEGIN_ALLOW_THREADS
    pthread_mutex_lock(&self->mutex);
    self->running++;
    pthread_mutex_unlock(&self->mutex);
    for (Job *job; (job = next_job(self));) {
        int is_urgent = job->files && do_reads(self, job);
        for (int i = 0; !job->files && i < job->count; i++)
            write_reply(self, &job->requests[i], job->requests[i].reply);
        job->is_done = 1;
        ring(self, is_urgent);
    }
    Py_END_ALLOW_THREADS
    Py_RETURN_NONE;
}

/* -- in the loop: handing over -- */

static void drop(Job *job) {
    for (int i = 0; i < job->count; i++) Py_XDECREF(job->requests[i].payload);
    release(&job->open);
    PyBuffer_Release(&job->load);
    Py_XDECREF(job->files);
    PyMem_Free(job->batch);
    PyMem_Free(job);
}

/* Returns -1 with an exception. */
static int take_files(Job *job, PyObject *files, uint64_t epoch) {
    PyObject *node;
    job->files = Py_NewRef(files);
    if (!PyArg_ParseTuple(files, "OOw*lll", &job->owner, &node, &job->load, &job->most_requests,
                          &job->most_bytes, &job->sample_ns) || take_open(node, &job->open) < 0)
        return -1;
    if (job->load.len != LOAD_ITEMS * sizeof(int64_t)) PyErr_SetString(PyExc_ValueError, "not a load");
    else if (!(job->batch = PyMem_Malloc(sizeof(Batch) + JOB_REQUESTS * sizeof(Row)))) PyErr_NoMemory();
    else *job->batch = (Batch){.node = node_of(&job->open), .epoch = epoch};
    return job->batch ? 0 : -1;
}

/* Returns a job with room for a request; else NULL, perhaps with an exception.
 * `files` is NULL for a plain reply. */
static Job *job_for(Threads *self, PyObject *files, uint64_t epoch, size_t size) {
    if (size > JOB_BYTES || self->is_closed) return NULL;
    for (int i = self->flushed; i < self->job_count; i++) {
        Job *job = self->jobs[i];
        int has_room = job->count < JOB_REQUESTS && job->size + size <= JOB_BYTES;
        if (has_room && job->files == files && (!files || job->batch->epoch == epoch)) return job;
    }
    if (self->job_count == MOST_JOBS) return NULL;
    Job *job = PyMem_Calloc(1, sizeof *job);
    if (!job) return (Job *)PyErr_NoMemory();
    if (!files || take_files(job, files, epoch) == 0) return self->jobs[self->job_count++] = job;
    drop(job);
    return NULL;
}

static PyObject *threads_read(Threads *self, PyObject *args) {
    PyObject *files;
    uint64_t epoch;
    const char *packed;
    Py_ssize_t length;
    Read read;
    if (!PyArg_ParseTuple(args, "Oky#:read", &files, &epoch, &packed, &length)) return NULL;
    if (length != sizeof read) return PyErr_Format(PyExc_ValueError, "not a read");
    memcpy(&read, packed, sizeof read);
    Row row = {.first = read.offset / BLOCK % BLOCKS, .count = read.size / BLOCK, .length = read.size};
    if ((read.offset | read.size) % BLOCK || !row.count || row.first + row.count > BLOCKS) Py_RETURN_FALSE;
    Job *job = job_for(self, files, epoch, read.size);
    if (!job) return PyErr_Occurred() ? NULL : Py_NewRef(Py_False);
    if (!job->batch->node.span || !find(&job->batch->node, &RECORDS, read.oid, &row.record)) {
        if (!job->count) drop(self->jobs[--self->job_count]);
        Py_RETURN_FALSE;
    }
    row.result = COLD_PAGE;
    job->batch->rows[job->batch->count++] = row;
    job->requests[job->count++].read = read;
    job->size += read.size;
    Py_RETURN_TRUE;
}

static PyObject *threads_reply(Threads *self, PyObject *args) {
    uint64_t unique;
    PyObject *data;
    if (!PyArg_ParseTuple(args, "kS:reply", &unique, &data)) return NULL;
    size_t size = (size_t)PyBytes_Size(data);
    Job *job = job_for(self, NULL, 0, size);
    if (!job) return PyErr_Occurred() ? NULL : Py_NewRef(Py_False);
    job->requests[job->count++] = (Request){
        .read = {.unique = unique, .size = size},
        .payload = Py_NewRef(data),
        .reply = PyBytes_AsString(data),
        .stage = COLLECTED,
    };
    job->size += size;
    Py_RETURN_TRUE;
}

static PyObject *threads_flush(Threads *self, PyObject *Py_UNUSED(none)) {
    int count = self->job_count - self->flushed;
    pthread_mutex_lock(&self->mutex);
    while (self->flushed < self->job_count) {
        Job *job = self->jobs[self->flushed++];
        if (self->first) self->last->next_queued = job;
        else self->first = job;
        self->last = job;
    }
    unlock_and_wake(self, count);
    Py_RETURN_NONE;
}

/* -- in the loop: the accounts. Functions that return an int return -1 with an exception. -- */

static int append_new(PyObject *list, PyObject *item) {
    int status = item ? PyList_Append(list, item) : -1;
    Py_XDECREF(item);
    return status;
}

static int list_tallies(Threads *self) {
    while (self->tally_count) {
        const Tally *tally = &self->tallies[--self->tally_count];
        uint64_t items[] = {tally->fh, tally->count, tally->size, tally->total_ns / tally->count, tally->longest_ns};
        if (append_new(self->tallied, tuple_of(5, items)) < 0) return -1;
    }
    return 0;
}

static int count_served(Threads *self, const Request *request) {
    const Read *read = &request->read;
    uint64_t kind = (uint64_t)__builtin_clzll(request->took_ns / 1000 | 1) * 2 + (read->size > LARGE);
    if (self->tally_count == MOST_TALLIES && list_tallies(self) < 0) return -1;
    Tally *tally = self->tallies, *end = tally + self->tally_count;
    while (tally < end && (tally->fh != read->fh || tally->kind != kind)) tally++;
    if (tally == end) self->tallies[self->tally_count++] = (Tally){.fh = read->fh, .kind = kind};
    tally->count++;
    tally->size += read->size;
    tally->total_ns += request->took_ns;
    tally->longest_ns = Py_MAX(tally->longest_ns, request->took_ns);
    return 0;
}

static int collect_request(Threads *self, Request *request, PyObject *served, PyObject *given_back) {
    Receipt receipt = request->receipt;
    Stage stage = request->stage;
    if (stage == SERVED || stage == GIVEN_BACK) {
        request->stage = COLLECTED;
        PyObject *packed = PyBytes_FromStringAndSize((char *)&request->read, sizeof request->read);
        if (append_new(stage == SERVED ? served : given_back, packed) < 0) return -1;
        if (stage == SERVED && count_served(self, request) < 0) return -1;
    }
    if (receipt == NO_NEWS) return 0;
    request->receipt = NO_NEWS;
    self->answered += receipt == ACCEPTED;
    if (self->forget == Py_None) return 0;
    PyObject *result = PyObject_CallFunction(self->forget, "k", request->read.unique);
    Py_XDECREF(result);
    return result ? 0 : -1;
}

static PyObject *threads_collect(Threads *self, PyObject *Py_UNUSED(none)) {
    PyObject *served = PyList_New(0), *given_back = PyList_New(0);
    int status = served && given_back ? 0 : -1, kept = 0;
    for (int i = 0; i < self->job_count; i++) {
        Job *job = self->jobs[i];
        int is_done = job->is_done; /* Read first, so that the job has no news after its collection. */
        for (int k = 0; !status && k < job->count; k++)
            status = collect_request(self, &job->requests[k], served, given_back);
        if (!status && is_done && job->files) status = note_wanted(&job->open, job->batch);
        if (!status && is_done) drop(job);
        else self->jobs[kept++] = job;
    }
    self->flushed -= self->job_count - kept;
    self->job_count = kept;
    PyObject *both = status ? NULL : PyTuple_Pack(2, served, given_back);
    Py_XDECREF(served);
    Py_XDECREF(given_back);
    return both;
}

static int add_cost(PyObject *costs, const Read *read) {
    uint64_t cost = 0;
    PyObject *key = tuple_of(2, (uint64_t[]){read->fh, read->size > LARGE});
    PyObject *old = key ? PyDict_GetItemWithError(costs, key) : NULL;
    if (old) to_number(old, &cost);
    PyObject *sum = PyErr_Occurred() ? NULL : PyLong_FromUnsignedLong(cost + REQUEST_COST + read->size);
    int status = sum ? PyDict_SetItem(costs, key, sum) : -1;
    Py_XDECREF(key);
    Py_XDECREF(sum);
    return status;
}

static PyObject *threads_report(Threads *self, PyObject *Py_UNUSED(none)) {
    PyObject *costs = list_tallies(self) < 0 ? NULL : PyDict_New();
    for (Job **job = self->jobs; job < self->jobs + self->job_count; job++)
        for (Request *request = (*job)->requests; costs && request < (*job)->requests + (*job)->count; request++)
            if (request->stage != COLLECTED && add_cost(costs, &request->read) < 0) Py_CLEAR(costs);
    PyObject *tallied = self->tallied, *empty = costs ? PyList_New(0) : NULL;
    if (!empty) {
        Py_XDECREF(costs);
        return NULL;
    }
    pthread_mutex_lock(&self->mutex);
    int lacking = self->lacking;
    self->lacking = 0;
    pthread_mutex_unlock(&self->mutex);
    Py_ssize_t answered = self->answered;
    self->answered = 0;
    self->tallied = empty;
    return Py_BuildValue("nNNN", answered, tallied, costs, PyBool_FromLong(lacking));
}

static PyObject *threads_mute(Threads *self, PyObject *is_muted) {
    self->is_muted = is_muted == Py_True;
    Py_RETURN_NONE;
}

static PyObject *threads_withdraw_file(Threads *self, PyObject *number) {
    uint64_t fh;
    if (to_number(number, &fh) < 0) return NULL;
    for (Job **job = self->jobs; job < self->jobs + self->job_count; job++)
        for (Request *request = (*job)->requests; request < (*job)->requests + (*job)->count; request++)
            if (request->read.fh == fh && decide(request, GIVEN_BACK)) ring(self, 1);
    Py_RETURN_NONE;
}

static PyObject *threads_withdraw_late(Threads *self, PyObject *args) {
    PyObject *owner;
    uint64_t before_ns;
    long count = 0;
    if (!PyArg_ParseTuple(args, "Ok:withdraw_late", &owner, &before_ns)) return NULL;
    for (Job **job = self->jobs; job < self->jobs + self->job_count; job++) {
        if ((*job)->owner != owner || (*job)->is_done || (*job)->requests->read.began_ns >= before_ns) continue;
        count++;
        for (int i = 0; i < (*job)->count; i++)
            if (decide(&(*job)->requests[i], GIVEN_BACK)) ring(self, 1);
    }
    return PyLong_FromLong(count);
}

static PyObject *threads_close(Threads *self, PyObject *Py_UNUSED(none)) {
    pthread_mutex_lock(&self->mutex);
    self->is_closed = 1;
    unlock_and_wake(self, self->idle);
    Py_RETURN_NONE;
}

static PyObject *threads_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords)) {
    PyObject *forget;
    Threads *self = (Threads *)PyType_GenericAlloc(type, 0);
    if (!self) return NULL;
    pthread_mutex_init(&self->mutex, NULL);
    sem_init(&self->wake, 0, 0);
    if (PyArg_ParseTuple(args, "iiOi:Threads", &self->device, &self->bell, &forget, &self->most_running) &&
        (self->tallied = PyList_New(0)))
        self->forget = Py_NewRef(forget);
    else Py_CLEAR(self);
    return (PyObject *)self;
}

/* No thread is left, because each call of `work` holds a reference. */
static void threads_dealloc(Threads *self) {
    PyTypeObject *type = Py_TYPE((PyObject *)self);
    while (self->job_count) drop(self->jobs[--self->job_count]);
    Py_XDECREF(self->forget);
    Py_XDECREF(self->tallied);
    pthread_mutex_destroy(&self->mutex);
    sem_destroy(&self->wake);
    PyObject_Free(self);
    Py_DECREF(type);
}

static PyMethodDef threads_methods[] = {
    {"work", (PyCFunction)threads_work, METH_NOARGS, NULL},
    {"read", (PyCFunction)threads_read, METH_VARARGS, NULL},
    {"reply", (PyCFunction)threads_reply, METH_VARARGS, NULL},
    {"flush", (PyCFunction)threads_flush, METH_NOARGS, NULL},
    {"collect", (PyCFunction)threads_collect, METH_NOARGS, NULL},
    {"report", (PyCFunction)threads_report, METH_NOARGS, NULL},
    {"mute", (PyCFunction)threads_mute, METH_O, NULL},
    {"withdraw_file", (PyCFunction)threads_withdraw_file, METH_O, NULL},
    {"withdraw_late", (PyCFunction)threads_withdraw_late, METH_VARARGS, NULL},
    {"close", (PyCFunction)threads_close, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static PyType_Slot threads_slots[] = {
    {Py_tp_new, threads_new}, {Py_tp_dealloc, threads_dealloc}, {Py_tp_methods, threads_methods}, {0},
};
static PyType_Spec threads_spec = {
    "sheepfs.kernels._io_threads.Threads", sizeof(Threads), 0, Py_TPFLAGS_DEFAULT, threads_slots,
};
static struct PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_io_threads", .m_size = -1};

PyMODINIT_FUNC PyInit__io_threads(void) {
    page_size = (size_t)sysconf(_SC_PAGESIZE);
    PyObject *made = PyModule_Create(&module), *type = PyType_FromSpec(&threads_spec);
    if (made && (!type || PyModule_AddObjectRef(made, "Threads", type) < 0)) Py_CLEAR(made);
    Py_XDECREF(type);
    return made;
}

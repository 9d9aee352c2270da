/* The mount's side of the read lane. See the twin, mount_lane.py, and lane.h for the results. */
#include "lane.h"

#include <linux/fuse.h>
#include <sys/uio.h>

enum { BURST = 32 };
enum { FH, FD, BEGAN_NS, LEFT, ITS_READS, CALLBACK };
enum { FIRST_ID, FIRST_PLACE, POOL, CAPACITY };
/* As in sheepfs/core/geometry.py. */
enum { OBJECT = 4 << 20, PAGE_ENTRIES = 512 };
#define FIBONACCI UINT64_C(0x9E3779B97F4A7C15)

typedef struct {
    uint64_t fh;
    PyObject *lease; /* NULL if it was refused. It keeps the other objects alive. */
    int64_t room, until_ns;
    uint64_t size, stream_end, token;
    uint32_t epoch, vdi;
    PyObject *pages, *creating, *unstored, *ends, *states, *equal, *pools, *sources, *find_sources;
    uint64_t layer, of_layer[CAPACITY + 1], group_count; /* Of its latest read. */
} Disk;
typedef struct {
    uint64_t unique, offset;
} Read;
typedef struct {
    Disk *disk;
    PyObject *link; /* Only compared. */
    Stream *stream;
    size_t count;
    Row rows[BURST];
    Read reads[BURST];
} Frame;
typedef struct {
    Run run;
    int device, disk_count, frame_count, is_lone;
    Py_buffer buffer;
    PyObject *receive, *forget, *numbers, *flights, *done;
    Py_ssize_t taken, answered, left_bytes;
    Disk disks[MOST_LEASES];
    Frame frames[BURST];
} Mount;

static PyObject *append_name, *replicas_name, *early_name, *fd_name, *describe_layer;

/* Returns an open file's disk if Python leases it; else NULL, perhaps with an exception. */
static Disk *disk_of(Mount *mount, uint64_t fh) {
    Disk *disk = mount->disks;
    for (; disk < mount->disks + mount->disk_count; disk++)
        if (disk->fh == fh) return disk->lease ? disk : NULL;
    if (mount->disk_count == MOST_LEASES) return NULL;
    mount->disk_count++;
    *disk = (Disk){.fh = fh};
    PyObject *lease = PyObject_CallMethod(mount->run.side, "lease_disk", "k", fh);
    if (lease && lease != Py_None &&
        PyArg_ParseTuple(lease, "l(lkOOOkO)(IIkOOOOO)", &disk->room, &disk->until_ns, &disk->size,
                         &disk->pages, &disk->creating, &disk->unstored, &disk->stream_end,
                         &disk->ends, &disk->epoch, &disk->vdi, &disk->token, &disk->states,
                         &disk->equal, &disk->pools, &disk->sources, &disk->find_sources)) {
        disk->lease = lease;
        return disk;
    }
    Py_XDECREF(lease);
    return NULL;
}

/* Returns 1 or 0, or -1 with an exception. */
static int contains(PyObject *container, uint64_t value) {
    PyObject *number = PyLong_FromUnsignedLong(value);
    int found = number ? PySequence_Contains(container, number) : -1;
    Py_XDECREF(number);
    return found;
}

static int is_on_all_members(const Disk *disk, uint64_t oid) {
    PyObject *state = get_by_number(disk->states, oid);
    if (!state) return PyErr_Occurred() ? -1 : 1;
    PyObject *replicas = PyObject_GetAttr(state, replicas_name);
    PyObject *early = replicas ? PyObject_GetAttr(state, early_name) : NULL;
    int status = !early ? -1 : replicas == disk->equal ? PyObject_Not(early) : 0;
    Py_XDECREF(replicas);
    Py_XDECREF(early);
    return status;
}

static int use_layer(Disk *disk, uint64_t layer) {
    PyObject *found = PyObject_CallFunction(describe_layer, "k", layer);
    int status = found ? to_numbers(found, CAPACITY + 1, disk->of_layer) : -1;
    Py_XDECREF(found);
    PyObject *groups = status < 0 ? NULL : get_by_number(disk->pools, disk->of_layer[POOL]);
    disk->group_count = groups ? (uint64_t)PyObject_Size(groups) : 0;
    disk->layer = layer;
    return PyErr_Occurred() ? -1 : 1;
}

static int find_row(Disk *disk, uint64_t offset, Row *row) {
    uint64_t index = offset / OBJECT, layer;
    if (offset / BLOCK >= disk->size / BLOCK || now_ns() > disk->until_ns) return 0;
    PyObject *page = get_by_number(disk->pages, index / PAGE_ENTRIES);
    if (!page || contains(disk->creating, index) || contains(disk->unstored, index) ||
        offset == disk->stream_end || contains(disk->ends, offset))
        return missing();
    if (take_number(PySequence_GetItem(page, index % PAGE_ENTRIES), &layer) < 0) return -1;
    if (layer != disk->layer && use_layer(disk, layer) < 0) return -1;
    if (!layer || !disk->group_count || offset >= disk->of_layer[CAPACITY]) return 0;
    uint64_t place = disk->of_layer[FIRST_PLACE] + index;
    *row = (Row){
        .oid = disk->of_layer[FIRST_ID] + index,
        .pool = (uint8_t)disk->of_layer[POOL],
        .pg = (uint16_t)((place * FIBONACCI >> 32) % disk->group_count),
        .offset = offset % OBJECT,
    };
    return is_on_all_members(disk, row->oid);
}

/* Returns the frame to one of `links` that a read joins; or NULL, perhaps with an exception. */
static Frame *frame_for(Mount *mount, Disk *disk, PyObject *links, uint64_t index) {
    Py_ssize_t count = PyTuple_Size(links);
    if (count <= 0) return NULL;
    Frame *frame = mount->frames;
    for (; frame < mount->frames + mount->frame_count; frame++)
        for (Py_ssize_t i = 0; frame->disk == disk && i < count; i++)
            if (PyTuple_GetItem(links, i) == frame->link) return frame;
    uint64_t fd;
    frame->link = PyTuple_GetItem(links, (Py_ssize_t)((index + disk->vdi) % (uint64_t)count));
    if (take_number(PyObject_GetAttr(frame->link, fd_name), &fd) < 0) return NULL;
    if (!(frame->stream = stream_of(&mount->run, (int)fd, frame->link))) return NULL;
    frame->disk = disk;
    frame->count = 0;
    mount->frame_count++;
    return frame;
}

static int take_read(Mount *mount, size_t length) {
    struct {
        struct fuse_in_header header;
        struct fuse_read_in read;
    } request;
    if (length < sizeof request || length > (size_t)mount->buffer.len) return 0;
    memcpy(&request, mount->buffer.buf, sizeof request);
    uint64_t offset = request.read.offset;
    if (request.header.opcode != FUSE_READ || request.read.size != BLOCK || offset % BLOCK) return 0;
    Row row = {0};
    Disk *disk = disk_of(mount, request.read.fh);
    if (!disk || disk->room <= 0 || find_row(disk, offset, &row) < 1) return missing();
    PyObject *group = tuple_of(2, (uint64_t[]){row.pool, row.pg});
    PyObject *links = group ? Py_XNewRef(PyDict_GetItemWithError(disk->sources, group)) : NULL;
    if (!links && !PyErr_Occurred()) links = PyObject_CallObject(disk->find_sources, group);
    Frame *frame = links ? frame_for(mount, disk, links, offset / OBJECT) : NULL;
    Py_XDECREF(group);
    Py_XDECREF(links);
    if (!frame) return missing();
    frame->rows[frame->count] = row;
    frame->reads[frame->count++] = (Read){request.header.unique, offset};
    disk->room--;
    mount->taken++;
    PyObject *end = PyLong_FromUnsignedLong(offset + BLOCK);
    int status = end ? succeeded(PyObject_CallMethodObjArgs(disk->ends, append_name, end, NULL)) : -1;
    Py_XDECREF(end);
    return status;
}

static int send_reads(Mount *mount, Frame *frame, int64_t began_ns) {
    const Disk *disk = frame->disk;
    uint64_t number;
    if (take_number(PyIter_Next(mount->numbers), &number) < 0) return -1;
    Header header = {.op = READS, .epoch = disk->epoch, .vdi = disk->vdi, .token = disk->token};
    header.request = (uint32_t)number;
    if (send_frame(&mount->run, frame->stream, &header, frame->rows, frame->count * sizeof(Row)) < 0)
        return -1;
    PyObject *flight = Py_BuildValue("[kilky#O]", disk->fh, frame->stream->fd, began_ns,
                                     mask_of(frame->count), frame->reads,
                                     frame->count * sizeof(Read), Py_None);
    return put_by_number(mount->flights, number, flight) < 0 ? -1 : 1;
}

/* Returns the size of the next request, 0 if there is none, or -1 with an exception. */
static Py_ssize_t next_request(Mount *mount) {
    if (mount->receive == Py_None) {
        ssize_t length = read(mount->device, mount->buffer.buf, (size_t)mount->buffer.len);
        return Py_MAX(length, 0);
    }
    PyObject *result = PyObject_CallNoArgs(mount->receive);
    if (!result && PyErr_ExceptionMatches(PyExc_OSError)) PyErr_Clear();
    Py_ssize_t length = result && result != Py_None ? PyLong_AsSsize_t(result) : missing();
    Py_XDECREF(result);
    return length;
}

static int take_burst(Mount *mount) {
    int64_t began_ns = now_ns();
    int most = mount->is_lone ? 1 : BURST;
    mount->frame_count = mount->is_lone = 0;
    for (int i = 0; i < most && !mount->left_bytes; i++) {
        Py_ssize_t length = next_request(mount);
        if (!length) break;
        int status = length < 0 ? -1 : take_read(mount, (size_t)length);
        if (status < 0) return -1;
        if (!status) mount->left_bytes = length;
    }
    for (int i = 0; i < mount->frame_count; i++)
        if (send_reads(mount, &mount->frames[i], began_ns) < 0) return -1;
    /* If the device has failed, Python meets the same error. */
    return mount->frame_count && !mount->left_bytes;
}

static int answer_kernel(Mount *mount, PyObject *reads, uint64_t served, const char *block) {
    char *bytes;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(reads, &bytes, &size) < 0) return -1;
    for (size_t i = 0; i < (size_t)size / sizeof(Read); i++, served >>= 1) {
        if (!(served & 1)) continue;
        uint64_t unique = load_number(bytes + i * sizeof(Read), 8);
        struct fuse_out_header reply = {.len = sizeof reply + BLOCK, .unique = unique};
        struct iovec parts[] = {{&reply, sizeof reply}, {(char *)block, BLOCK}};
        mount->answered += writev(mount->device, parts, 2) > 0;
        block += BLOCK;
        if (mount->forget != Py_None && succeeded(PyObject_CallFunction(mount->forget, "k", unique)) < 0)
            return -1;
    }
    return 1;
}

static int take_reply(Run *run, Stream *stream, const Header *header, const char *frame) {
    Mount *mount = (Mount *)run;
    uint64_t served = header->version, count = (uint64_t)__builtin_popcountll(served), its[LEFT + 1];
    if (header->op != (READS | REPLY) || header->status || header->prev || !served ||
        header->length != sizeof *header + count * BLOCK)
        return 0;
    PyObject *flight = get_by_number(mount->flights, header->request);
    if (!flight) return missing();
    for (int i = 0; i <= LEFT; i++)
        if (to_number(PyList_GetItem(flight, i), &its[i]) < 0) return -1;
    if (its[FD] != (uint64_t)stream->fd || served & ~its[LEFT]) return 0;
    PyObject *callback = get_by_number(stream->owner, header->request);
    if (PyErr_Occurred() || (callback ? callback : Py_None) != PyList_GetItem(flight, CALLBACK))
        return missing();
    Disk *disk = disk_of(mount, its[FH]);
    if (!disk) return missing();
    if (answer_kernel(mount, PyList_GetItem(flight, ITS_READS), served, frame + sizeof *header) < 0)
        return -1;
    disk->room += (int64_t)count;
    uint64_t done[] = {disk->fh, count, (uint64_t)now_ns() - its[BEGAN_NS]};
    if (append_new(mount->done, tuple_of(3, done)) < 0) return -1;
    if (served != its[LEFT]) return set_number(flight, LEFT, its[LEFT] ^ served);
    mount->is_lone = served == 1 && PyDict_Size(mount->flights) == 1;
    PyObject *number = PyLong_FromUnsignedLong(header->request);
    int status = number && PyDict_DelItem(mount->flights, number) == 0 ? 1 : -1;
    Py_XDECREF(number);
    return status;
}

static int serve_descriptor(Run *run, int fd) {
    Mount *mount = (Mount *)run;
    if (fd == mount->device) return take_burst(mount);
    Stream *stream = PyDict_Size(mount->flights) > 0 ? stream_of(run, fd, Py_None) : NULL;
    return stream ? receive(run, stream, MAX_READS * BLOCK, take_reply) : missing();
}

static PyObject *serve(PyObject *Py_UNUSED(module), PyObject *args) {
    Mount mount; /* Not cleared as a whole: most runs use little of it. */
    PyObject *epoll;
    double timeout_s;
    if (!PyArg_ParseTuple(args, "OdO(iw*OOOOO):serve", &epoll, &timeout_s, &mount.run.side,
                          &mount.device, &mount.buffer, &mount.receive, &mount.forget,
                          &mount.numbers, &mount.flights, &mount.done))
        return NULL;
    mount.taken = mount.answered = mount.left_bytes = mount.disk_count = mount.is_lone = 0;
    PyObject *events = PyIter_Check(mount.numbers)
                           ? loop(&mount.run, epoll, timeout_s, serve_descriptor, -1)
                           : PyErr_Format(PyExc_TypeError, "numbers must be an iterator");
    for (int i = 0; i < mount.disk_count; i++) Py_XDECREF(mount.disks[i].lease);
    PyBuffer_Release(&mount.buffer);
    return events ? Py_BuildValue("Nnnn", events, mount.taken, mount.answered, mount.left_bytes) : NULL;
}

static PyMethodDef methods[] = {{"serve", serve, METH_VARARGS, NULL}, {NULL, NULL, 0, NULL}};
static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT, .m_name = "_mount_lane", .m_size = -1, .m_methods = methods,
};

PyMODINIT_FUNC PyInit__mount_lane(void) {
    PyObject *twin = PyImport_ImportModule("sheepfs.kernels.mount_lane");
    describe_layer = twin ? PyObject_GetAttrString(twin, "describe_layer") : NULL;
    Py_XDECREF(twin);
    if (!describe_layer || !(append_name = PyUnicode_InternFromString("append")) ||
        !(replicas_name = PyUnicode_InternFromString("replicas")) ||
        !(early_name = PyUnicode_InternFromString("early")) ||
        !(fd_name = PyUnicode_InternFromString("fd")))
        return NULL;
    return PyModule_Create(&module);
}

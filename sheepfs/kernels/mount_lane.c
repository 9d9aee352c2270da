/* The mount's side of the read lane. See the twin, mount_lane.py, and lane.h for the results. */
#include "lane.h"

#include <linux/fuse.h>
#include <sys/eventfd.h>
#include <sys/uio.h>

enum { BURST = 32, LARGE = 32 << 10, REQUEST_COST = 8 << 10, LOCAL = -1 };
enum { STREAM_PRICE = 4, MOST_CREDIT = 32 };
enum { FH, FD, BEGAN_NS, LEFT, ITS_READS, CALLBACK };
enum { FIRST_ID, FIRST_PLACE, POOL, CAPACITY };
/* As in sheepfs/core/geometry.py. */
enum { OBJECT = 4 << 20, PAGE_ENTRIES = 512 };
#define FIBONACCI UINT64_C(0x9E3779B97F4A7C15)

#include "mount_commits.h"

typedef struct {
    uint64_t fh;
    int is_large;
    PyObject *lease; /* NULL if it was refused. It keeps the other objects alive. */
    int64_t room, until_ns;
    uint64_t size, stream_end, token;
    uint32_t epoch, vdi, flags;
    PyObject *admit, *local;
    PyObject *pages, *creating, *unstored, *ends, *states, *equal, *pools, *sources, *find_sources;
    uint64_t layer, of_layer[CAPACITY + 1], group_count; /* Of its latest read. */
} Disk;
typedef struct {
    uint64_t unique, offset, size, rows;
} Read;
typedef struct {
    Disk *disk;
    PyObject *link; /* Only compared. */
    PyObject *node; /* Borrowed from the disk's `local`; NULL if the link is not in there. */
    Stream *stream;
    size_t row_count, read_count;
    Row rows[MAX_READS];
    Read reads[BURST];
} Frame;
/* The `READ` of io_threads.py. */
typedef struct {
    uint64_t fh, unique, offset, size, began_ns, oid;
} ThreadRead;
/* The twin's `Offload`, and what the run has done with it. */
typedef struct {
    PyObject *threads; /* NULL if the run has none. */
    PyObject *busy, *files_of, *left;
    int bell, crowd, is_crowded, is_muted, needs_flush;
} Offload;
typedef struct {
    Run run;
    int device, disk_count, frame_count, is_lone;
    Py_buffer buffer;
    PyObject *receive, *forget, *numbers, *flights, *done;
    Py_ssize_t taken, answered, left_bytes;
    Disk disks[MOST_LEASES];
    Frame frames[BURST];
    Commits commits;
    Offload offload;
} Mount;

static PyObject *append_name, *replicas_name, *early_name, *fd_name, *describe_layer;
static PyObject *read_local_name, *collect_local_name;
static PyObject *read_name, *reply_name, *flush_name, *collect_name;

/* Returns an open file's disk if Python leases it; else NULL, perhaps with an exception. */
static Disk *disk_of(Mount *mount, uint64_t fh, int is_large) {
    Disk *disk = mount->disks;
    for (; disk < mount->disks + mount->disk_count; disk++)
        if (disk->fh == fh && disk->is_large == is_large) return disk->lease ? disk : NULL;
    if (mount->disk_count == MOST_LEASES) return NULL;
    mount->disk_count++;
    *disk = (Disk){.fh = fh, .is_large = is_large};
    PyObject *lease = PyObject_CallMethod(mount->run.side, "lease_disk", "ki", fh, is_large);
    if (lease && lease != Py_None &&
        PyArg_ParseTuple(lease, "lO(lkOOOkO)(IIkOOOOOIO)", &disk->room, &disk->admit,
                         &disk->until_ns, &disk->size,
                         &disk->pages, &disk->creating, &disk->unstored, &disk->stream_end,
                         &disk->ends, &disk->epoch, &disk->vdi, &disk->token, &disk->states,
                         &disk->equal, &disk->pools, &disk->sources, &disk->find_sources,
                         &disk->flags, &disk->local)) {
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

static int find_row(Disk *disk, uint64_t offset, size_t blocks, Row *row) {
    uint64_t index = offset / OBJECT, layer;
    if (offset / BLOCK + blocks > disk->size / BLOCK || now_ns() > disk->until_ns) return 0;
    PyObject *page = get_by_number(disk->pages, index / PAGE_ENTRIES);
    if (!page || contains(disk->creating, index) || contains(disk->unstored, index)) return missing();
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

/* Returns the frame to one of `links` that a read joins; or NULL, perhaps with an exception.
 * A new frame counts only once `take_read` has filled it. */
static Frame *frame_for(Mount *mount, Disk *disk, PyObject *links, uint64_t index, size_t blocks) {
    Py_ssize_t count = PyTuple_Size(links);
    if (count <= 0) return NULL;
    PyObject *link = PyTuple_GetItem(links, (Py_ssize_t)((index + disk->vdi) % (uint64_t)count));
    PyObject *node = PyDict_GetItemWithError(disk->local, link);
    if (PyErr_Occurred()) return NULL;
    Frame *frame = mount->frames;
    for (; frame < mount->frames + mount->frame_count; frame++) {
        if (frame->disk != disk || frame->row_count + blocks > MAX_READS) continue;
        if (frame->link == link) return frame;
        for (Py_ssize_t i = 0; !node && i < count; i++)
            if (PyTuple_GetItem(links, i) == frame->link) return frame;
    }
    uint64_t fd;
    frame->link = link;
    frame->node = node;
    if (take_number(PyObject_GetAttr(frame->link, fd_name), &fd) < 0) return NULL;
    if (!(frame->stream = stream_of(&mount->run, (int)fd, frame->link))) return NULL;
    frame->disk = disk;
    frame->row_count = frame->read_count = 0;
    return frame;
}

static int is_admitted(const Disk *disk, uint64_t size) {
    if (disk->admit == Py_None) return 1;
    PyObject *result = PyObject_CallFunction(disk->admit, "k", size);
    int status = result ? PyObject_IsTrue(result) : -1;
    Py_XDECREF(result);
    return status;
}

/* `row` is that of the read's first block. */
static void add_read(Frame *frame, Read read, Row row) {
    read.rows = mask_of(read.size / BLOCK) << frame->row_count;
    frame->reads[frame->read_count++] = read;
    for (size_t i = 0; i < read.size / BLOCK; i++, row.offset += BLOCK)
        frame->rows[frame->row_count++] = row;
}

static Row first_row(const Frame *frame, const Read *read) { return frame->rows[__builtin_ctzll(read->rows)]; }

static int is_random(const Mount *mount, const Disk *disk, uint64_t offset) {
    int continues = offset == disk->stream_end || contains(disk->ends, offset);
    PyObject *found = mount->offload.threads ? get_by_number(mount->offload.busy, disk->fh) : NULL;
    long credit = found ? PyLong_AsLong(found) : 0;
    if (PyErr_Occurred()) return -1;
    if (!found) return !continues;
    int is_stream = continues && credit < STREAM_PRICE;
    credit = Py_MAX(-MOST_CREDIT, Py_MIN(credit + (continues ? -STREAM_PRICE : 1), MOST_CREDIT));
    return put_by_number(mount->offload.busy, disk->fh, PyLong_FromLong(credit)) < 0 ? -1 : !is_stream;
}

/* Like `frame_for`, and finds the row of the read's first block. */
static Frame *route_read(Mount *mount, Disk *disk, uint64_t offset, size_t blocks, Row *row) {
    if (find_row(disk, offset, blocks, row) < 1) return NULL;
    PyObject *group = tuple_of(2, (uint64_t[]){row->pool, row->pg});
    PyObject *links = group ? Py_XNewRef(PyDict_GetItemWithError(disk->sources, group)) : NULL;
    if (!links && !PyErr_Occurred()) links = PyObject_CallObject(disk->find_sources, group);
    Frame *frame = links ? frame_for(mount, disk, links, offset / OBJECT, blocks) : NULL;
    Py_XDECREF(group);
    Py_XDECREF(links);
    return frame;
}

static int take_read(Mount *mount, size_t length) {
    struct {
        struct fuse_in_header header;
        struct fuse_read_in read;
    } request;
    if (length < sizeof request || length > (size_t)mount->buffer.len) return 0;
    memcpy(&request, mount->buffer.buf, sizeof request);
    uint64_t offset = request.read.offset, size = request.read.size, blocks = size / BLOCK;
    if (request.header.opcode != FUSE_READ || (offset | size) % BLOCK) return 0;
    if (!blocks || blocks > MAX_READS || offset % OBJECT + size > OBJECT) return 0;
    Row row = {0};
    Disk *disk = disk_of(mount, request.read.fh, size > LARGE);
    if (!disk || disk->room <= 0 || is_random(mount, disk, offset) < 1) return missing();
    Frame *frame = route_read(mount, disk, offset, blocks, &row);
    /* The limits come last, because they count the read. */
    if (!frame || is_admitted(disk, size) < 1) return missing();
    if (!frame->read_count) mount->frame_count++;
    add_read(frame, (Read){request.header.unique, offset, size, 0}, row);
    disk->room -= REQUEST_COST + (int64_t)size;
    mount->taken++;
    PyObject *end = PyLong_FromUnsignedLong(offset + size);
    int status = end ? succeeded(PyObject_CallMethodObjArgs(disk->ends, append_name, end, NULL)) : -1;
    Py_XDECREF(end);
    return status;
}

static int add_flight(Mount *mount, uint64_t number, const Frame *frame, int fd, int64_t began_ns) {
    PyObject *flight = Py_BuildValue("[kilky#O]", frame->disk->fh, fd, began_ns, mask_of(frame->row_count),
                                     frame->reads, frame->read_count * sizeof(Read), Py_None);
    return put_by_number(mount->flights, number, flight) < 0 ? -1 : 1;
}

static int is_offloaded(const Mount *mount, uint64_t fh) {
    return mount->offload.is_crowded && get_by_number(mount->offload.busy, fh);
}

/* For the result of a call that offers a request to the threads. */
static int is_handed_over(Mount *mount, PyObject *result) {
    int is_taken = result == Py_True;
    mount->offload.needs_flush |= is_taken;
    return succeeded(result) < 0 ? -1 : is_taken;
}

static int send_reads(Mount *mount, Frame *frame, int64_t began_ns) {
    const Disk *disk = frame->disk;
    uint64_t number;
    if (take_number(PyIter_Next(mount->numbers), &number) < 0) return -1;
    Header header = {.op = READS, .epoch = disk->epoch, .vdi = disk->vdi, .token = disk->token};
    header.request = (uint32_t)number;
    header.flags = (uint8_t)disk->flags;
    if (frame->node) {
        uint64_t unreported;
        if (take_number(PyObject_CallMethod(frame->node, "take_unreported", NULL), &unreported) < 0) return -1;
        header.span = (uint32_t)unreported;
        header.flags |= FLAG_SHOW;
    }
    size_t size = frame->row_count * sizeof(Row);
    int status = is_offloaded(mount, disk->fh) ? queue_frame(frame->stream, &header, frame->rows, size)
                                               : send_frame(&mount->run, frame->stream, &header, frame->rows, size);
    if (status < 0) return -1;
    return add_flight(mount, number, frame, frame->stream->fd, began_ns);
}

static int reply_in_thread(Mount *mount, uint64_t unique, const void *data, size_t size) {
    PyObject *method = PyObject_GetAttr(mount->offload.threads, reply_name);
    int status = method ? is_handed_over(mount, PyObject_CallFunction(method, "ky#", unique, data, size)) : -1;
    Py_XDECREF(method);
    return status;
}

static int answer_kernel(Mount *mount, uint64_t fh, uint64_t unique, const void *data, size_t size) {
    int status = is_offloaded(mount, fh) ? reply_in_thread(mount, unique, data, size) : missing();
    if (status) return status;
    struct fuse_out_header reply = {.len = (uint32_t)(sizeof reply + size), .unique = unique};
    struct iovec parts[] = {{&reply, sizeof reply}, {(void *)data, size}};
    mount->answered += writev(mount->device, parts, 2) > 0;
    return mount->forget == Py_None ? 1 : succeeded(PyObject_CallFunction(mount->forget, "k", unique));
}

static int count_answers(Mount *mount, Disk *disk, uint64_t count, uint64_t size, uint64_t began_ns) {
    disk->room += (int64_t)(count * REQUEST_COST + size);
    uint64_t done[] = {disk->fh, count, size, (uint64_t)now_ns() - began_ns};
    return append_new(mount->done, tuple_of(4, done));
}

static int answer_served(Mount *mount, Disk *disk, PyObject *served, uint64_t began_ns) {
    PyObject *key, *value;
    uint64_t unique, count = 0, size = 0;
    for (Py_ssize_t at = 0; PyDict_Next(served, &at, &key, &value); count++) {
        Py_buffer data;
        if (to_number(key, &unique) < 0 || PyObject_GetBuffer(value, &data, PyBUF_SIMPLE) < 0) return -1;
        int status = answer_kernel(mount, disk->fh, unique, data.buf, (size_t)data.len);
        size += (uint64_t)data.len;
        PyBuffer_Release(&data);
        if (status < 0) return -1;
    }
    return count ? count_answers(mount, disk, count, size, began_ns) : 1;
}

static PyObject *ranges_of(const Frame *frame) {
    PyObject *ranges = PyDict_New();
    for (const Read *read = frame->reads; ranges && read < frame->reads + frame->read_count; read++) {
        uint64_t range[] = {first_row(frame, read).oid, read->offset % OBJECT, read->size};
        if (put_by_number(ranges, read->unique, tuple_of(3, range)) < 0) Py_CLEAR(ranges);
    }
    return ranges;
}

/* Keeps in a frame the reads that are in `ranges`. Those that are not `served` either go to `cold`. */
static int split_frame(Frame *frame, PyObject *ranges, PyObject *served, Frame *cold) {
    size_t count = frame->read_count;
    cold->disk = frame->disk;
    frame->read_count = frame->row_count = cold->read_count = cold->row_count = 0;
    /* A kept read only moves towards the front, so it overwrites none that is still to come. */
    for (const Read *read = frame->reads; read < frame->reads + count; read++) {
        if (get_by_number(served, read->unique)) continue;
        add_read(get_by_number(ranges, read->unique) ? frame : cold, *read, first_row(frame, read));
    }
    return PyErr_Occurred() ? -1 : 1;
}

/* Leaves in the frame only the reads that need the node. */
static int read_local(Mount *mount, Frame *frame, int64_t began_ns) {
    uint64_t number;
    if (take_number(PyIter_Next(mount->numbers), &number) < 0) return -1;
    PyObject *ranges = ranges_of(frame), *served = NULL;
    PyObject *method = ranges ? PyObject_GetAttr(mount->run.side, read_local_name) : NULL;
    if (method) served = PyObject_CallFunction(method, "OIOk", frame->node, frame->disk->epoch, ranges, number);
    Frame cold;
    int status = served ? split_frame(frame, ranges, served, &cold) : -1;
    if (status == 1 && cold.read_count) status = add_flight(mount, number, &cold, LOCAL, began_ns);
    if (status == 1) status = answer_served(mount, frame->disk, served, (uint64_t)began_ns);
    Py_XDECREF(ranges);
    Py_XDECREF(method);
    Py_XDECREF(served);
    return status;
}

/* Leaves in the frame only the reads that the threads do not take. */
static int read_in_threads(Mount *mount, Frame *frame, int64_t began_ns) {
    PyObject *files = PyObject_CallFunctionObjArgs(mount->offload.files_of, frame->node, NULL);
    PyObject *method = files ? PyObject_GetAttr(mount->offload.threads, read_name) : NULL;
    int status = method ? 1 : -1;
    size_t count = frame->read_count;
    frame->read_count = frame->row_count = 0;
    for (const Read *read = frame->reads; status >= 0 && read < frame->reads + count; read++) {
        Row row = first_row(frame, read);
        ThreadRead packed = {frame->disk->fh, read->unique, read->offset, read->size, (uint64_t)began_ns, row.oid};
        PyObject *result = PyObject_CallFunction(method, "OIy#", files, frame->disk->epoch, &packed, sizeof packed);
        if (!(status = is_handed_over(mount, result))) add_read(frame, *read, row);
    }
    Py_XDECREF(files);
    Py_XDECREF(method);
    return status < 0 ? -1 : 1;
}

/* Returns the disk of a read that the threads have ended; else NULL, perhaps with an exception. */
static Disk *unpack_read(Mount *mount, PyObject *packed, ThreadRead *read) {
    if (PyBytes_Size(packed) != sizeof *read) return (Disk *)PyErr_Format(PyExc_ValueError, "not a read");
    memcpy(read, PyBytes_AsString(packed), sizeof *read);
    return read->size && read->size <= MAX_READS * BLOCK ? disk_of(mount, read->fh, read->size > LARGE) : NULL;
}

static int ask_node(Mount *mount, PyObject *given_back) {
    ThreadRead read;
    Row row = {0};
    Disk *disk = unpack_read(mount, given_back, &read);
    mount->frame_count = 0;
    Frame *frame = disk ? route_read(mount, disk, read.offset, read.size / BLOCK, &row) : NULL;
    if (!frame) {
        mount->run.is_ending = 1;
        return PyErr_Occurred() ? -1 : append_new(mount->offload.left, Py_NewRef(given_back));
    }
    add_read(frame, (Read){read.unique, read.offset, read.size, 0}, row);
    return send_reads(mount, frame, (int64_t)read.began_ns);
}

static int collect_threads(Mount *mount) {
    Offload *offload = &mount->offload;
    if (!offload->is_muted && offload->bell >= 0) {
        offload->is_muted = 1;
        if (succeeded(PyObject_CallMethod(offload->threads, "mute", "O", Py_True)) < 0) return -1;
    }
    PyObject *served, *given_back, *both = PyObject_CallMethodObjArgs(offload->threads, collect_name, NULL);
    int status = both && PyArg_ParseTuple(both, "O!O!", &PyList_Type, &served, &PyList_Type, &given_back) ? 1 : -1;
    for (Py_ssize_t i = 0; status == 1 && i < PyList_Size(served); i++) {
        ThreadRead read;
        Disk *disk = unpack_read(mount, PyList_GetItem(served, i), &read);
        if (disk) disk->room += REQUEST_COST + (int64_t)read.size;
        else if (PyErr_Occurred()) status = -1;
    }
    for (Py_ssize_t i = 0; status == 1 && i < PyList_Size(given_back); i++)
        status = ask_node(mount, PyList_GetItem(given_back, i));
    Py_XDECREF(both);
    return status;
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

static int answer_change(Run *run, uint64_t fh, uint64_t unique, const void *data, size_t size) {
    return answer_kernel((Mount *)run, fh, unique, data, size);
}

static int take_change(Mount *mount, Py_ssize_t length) {
    if (length > mount->buffer.len) return 0;
    int status = take_commit_request(&mount->commits, mount->buffer.buf, (size_t)length);
    mount->taken += status == 1;
    return status;
}

/* The body of each request that the lane takes begins with its file handle. */
static uint64_t fh_in_buffer(const Mount *mount) {
    return load_number((char *)mount->buffer.buf + sizeof(struct fuse_in_header), sizeof(uint64_t));
}

static int take_burst(Mount *mount) {
    Offload *offload = &mount->offload;
    if (offload->threads && collect_threads(mount) < 0) return -1;
    Py_ssize_t taken = mount->taken;
    int64_t began_ns = now_ns();
    int most = mount->is_lone && !offload->threads ? 1 : BURST;
    int has_quiet = 0;
    mount->frame_count = mount->is_lone = 0;
    for (int i = 0; i < most && !mount->left_bytes; i++) {
        Py_ssize_t length = next_request(mount);
        if (!length) break;
        if (i + 1 == offload->crowd) offload->is_crowded = 1;
        int status = length < 0 ? -1 : take_read(mount, (size_t)length);
        if (!status) status = take_change(mount, length);
        if (status < 0) return -1;
        if (!status) mount->left_bytes = length;
        else if (offload->threads) has_quiet |= !get_by_number(offload->busy, fh_in_buffer(mount));
    }
    for (Frame *frame = mount->frames; frame < mount->frames + mount->frame_count; frame++) {
        if (frame->node && is_offloaded(mount, frame->disk->fh) && read_in_threads(mount, frame, began_ns) < 0)
            return -1;
        if (frame->node && frame->read_count && read_local(mount, frame, began_ns) < 0) return -1;
        if (frame->read_count && send_reads(mount, frame, began_ns) < 0) return -1;
    }
    for (int i = 0; i < mount->run.stream_count; i++)
        mount->run.streams[i].prefers_threads = offload->is_crowded && !has_quiet;
    /* If the device has failed, Python meets the same error. */
    return mount->taken > taken && !mount->left_bytes;
}

/* Copies the reads of a flight that a reply serves, and returns how many they are.
 * Returns 0 if it has only a part of some read, and -1 with an exception. */
static int served_reads(PyObject *packed, uint64_t served, Read reads[BURST]) {
    char *bytes;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(packed, &bytes, &size) < 0) return -1;
    int count = 0;
    for (size_t i = 0; i < (size_t)size / sizeof(Read) && i < BURST; i++) {
        memcpy(&reads[count], bytes + i * sizeof(Read), sizeof(Read));
        if (!(reads[count].rows & served)) continue;
        if (reads[count].rows & ~served) return 0;
        count++;
    }
    return count;
}

/* Converts a flight's items up to LEFT. The conversion wraps, because LOCAL is negative. */
static int numbers_of(PyObject *flight, uint64_t its[LEFT + 1]) {
    for (int i = 0; i <= LEFT; i++) {
        PyObject *item = PyList_GetItem(flight, i);
        its[i] = item ? PyLong_AsUnsignedLongMask(item) : UINT64_MAX;
        if (its[i] == UINT64_MAX && PyErr_Occurred()) return -1;
    }
    return 1;
}

static int end_flight(Mount *mount, uint64_t number, PyObject *packed) {
    mount->is_lone = PyBytes_Size(packed) == sizeof(Read) && PyDict_Size(mount->flights) == 1;
    PyObject *key = PyLong_FromUnsignedLong(number);
    int status = key && PyDict_DelItem(mount->flights, key) == 0 ? 1 : -1;
    Py_XDECREF(key);
    return status;
}

static int take_reply(Run *run, Stream *stream, const Header *header, const char *frame) {
    Mount *mount = (Mount *)run;
    if (header->op == (OP_ACKS | REPLY)) return take_acks(&mount->commits, stream, header, frame + sizeof *header);
    uint64_t served = header->version, its[LEFT + 1];
    uint64_t size = (uint64_t)__builtin_popcountll(served) * BLOCK;
    if (header->op != (READS | REPLY) || header->status || header->prev || !served ||
        header->length != sizeof *header + size)
        return 0;
    PyObject *flight = get_by_number(mount->flights, header->request);
    if (!flight) return missing();
    if (numbers_of(flight, its) < 0) return -1;
    if (its[FD] != (uint64_t)stream->fd || served & ~its[LEFT]) return 0;
    PyObject *callback = get_by_number(stream->owner, header->request);
    if (PyErr_Occurred() || (callback ? callback : Py_None) != PyList_GetItem(flight, CALLBACK))
        return missing();
    Read reads[BURST];
    PyObject *packed = PyList_GetItem(flight, ITS_READS);
    int count = served_reads(packed, served, reads);
    Disk *disk = count > 0 ? disk_of(mount, its[FH], reads[0].size > LARGE) : NULL;
    if (!disk) return missing();
    const char *data = frame + sizeof *header;
    for (int i = 0; i < count; data += reads[i++].size)
        if (answer_kernel(mount, disk->fh, reads[i].unique, data, reads[i].size) < 0) return -1;
    if (count_answers(mount, disk, (uint64_t)count, size, its[BEGAN_NS]) < 0) return -1;
    if (served != its[LEFT]) return set_number(flight, LEFT, its[LEFT] ^ served);
    return end_flight(mount, header->request, packed);
}

static int take_local(Mount *mount, PyObject *ended) {
    uint64_t number, its[LEFT + 1];
    PyObject *served;
    Read reads[BURST];
    if (!PyArg_ParseTuple(ended, "kO!", &number, &PyDict_Type, &served)) return -1;
    PyObject *flight = get_by_number(mount->flights, number);
    PyObject *packed = flight ? PyList_GetItem(flight, ITS_READS) : NULL;
    if (!packed || numbers_of(flight, its) < 0 || served_reads(packed, its[LEFT], reads) < 1) return missing();
    Disk *disk = disk_of(mount, its[FH], reads[0].size > LARGE);
    if (!disk) return missing();
    return answer_served(mount, disk, served, its[BEGAN_NS]) < 0 ? -1 : end_flight(mount, number, packed);
}

static int collect_local(Mount *mount, int fd) {
    PyObject *bell = PyLong_FromLong(fd);
    PyObject *ended = bell ? PyObject_CallMethodObjArgs(mount->run.side, collect_local_name, bell, NULL) : NULL;
    int status = ended && PyList_Check(ended) ? 1 : missing();
    for (Py_ssize_t count; status == 1 && (count = PyList_Size(ended));) {
        status = take_local(mount, PyList_GetItem(ended, count - 1));
        if (status == 1 && PySequence_DelItem(ended, count - 1) < 0) status = -1;
    }
    Py_XDECREF(bell);
    Py_XDECREF(ended);
    return status;
}

static int take_from(Mount *mount, int fd) {
    Run *run = &mount->run;
    if (fd == mount->offload.bell) return eventfd_read(fd, &(eventfd_t){0}) ? 0 : collect_threads(mount);
    if (fd == mount->device) return take_burst(mount);
    if (!mount->commits.lease && PyDict_Size(mount->flights) <= 0) return missing();
    Stream *stream = stream_of(run, fd, Py_None);
    if (stream) return receive(run, stream, MAX_READS * BLOCK, take_reply);
    return PyErr_Occurred() ? -1 : collect_local(mount, fd);
}

static int serve_descriptor(Run *run, int fd) {
    Offload *offload = &((Mount *)run)->offload;
    int status = take_from((Mount *)run, fd);
    if (status < 0 || !offload->needs_flush) return status;
    offload->needs_flush = 0;
    return succeeded(PyObject_CallMethodObjArgs(offload->threads, flush_name, NULL)) < 0 ? -1 : status;
}

/* A converter for PyArg_ParseTuple. */
static int to_offload(PyObject *given, void *result) {
    Offload *offload = result;
    return given == Py_None || PyArg_ParseTuple(given, "OiiO!OO!", &offload->threads, &offload->bell, &offload->crowd,
                                                &PyDict_Type, &offload->busy, &offload->files_of, &PyList_Type,
                                                &offload->left);
}

static PyObject *serve(PyObject *Py_UNUSED(module), PyObject *args) {
    Mount mount; /* Not cleared as a whole: most runs use little of it. */
    PyObject *epoll, *commits = Py_None;
    double timeout_s;
    mount.offload = (Offload){.bell = -1};
    if (!PyArg_ParseTuple(args, "OdO(iw*OOOOO)|OO&:serve", &epoll, &timeout_s, &mount.run.side,
                          &mount.device, &mount.buffer, &mount.receive, &mount.forget,
                          &mount.numbers, &mount.flights, &mount.done, &commits, to_offload, &mount.offload))
        return NULL;
    mount.taken = mount.answered = mount.left_bytes = mount.disk_count = mount.is_lone = 0;
    mount.commits.run = &mount.run;
    mount.commits.answer = answer_change;
    mount.commits.numbers = mount.numbers;
    if (begin_commits(&mount.commits, commits) && !PyIter_Check(mount.numbers))
        PyErr_SetString(PyExc_TypeError, "numbers must be an iterator");
    PyObject *events = is_sound() ? loop(&mount.run, epoll, timeout_s, serve_descriptor, -1) : NULL;
    end_commits(&mount.commits);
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
    if (!describe_layer || !make_commit_names() || !(append_name = PyUnicode_InternFromString("append")) ||
        !(replicas_name = PyUnicode_InternFromString("replicas")) ||
        !(early_name = PyUnicode_InternFromString("early")) ||
        !(read_local_name = PyUnicode_InternFromString("read_local")) ||
        !(collect_local_name = PyUnicode_InternFromString("collect_local")) ||
        !(read_name = PyUnicode_InternFromString("read")) ||
        !(reply_name = PyUnicode_InternFromString("reply")) ||
        !(flush_name = PyUnicode_InternFromString("flush")) ||
        !(collect_name = PyUnicode_InternFromString("collect")) ||
        !(fd_name = PyUnicode_InternFromString("fd")))
        return NULL;
    return PyModule_Create(&module);
}

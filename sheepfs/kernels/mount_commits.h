/* The mount's side of the commit lane, as a part of mount_lane.c. See the twin, mount_commits.py.
 *
 * The two entries, `take_commit_request` and `take_acks`, return as lane.h
 * says. All others return true or false, and leave an exception to those two (attributes.h).
 */
#include "attributes.h"

#include <fcntl.h>

enum { LARGEST_CACHED = 128 << 10, BATCH_BYTES = 256 << 10 };
/* As in sheepfs/core/wire.py. */
enum { OP_WRITE = 5, OP_FLUSH = 7, OP_ACKS = 19, OP_WRITES = 29, MOST_ROWS = 64 };
enum { BEHIND_FLAG = 1, ROOM_FLAG = 1, EARLY_FLAG = 4 };

#define FOR_EACH_NAME(DO)                                                                           \
    DO(add_all) DO(ahead) DO(began_ns) DO(changes) DO(completed) DO(early) DO(epoch) DO(fd) DO(fh)  \
    DO(flags) DO(gathered) DO(gathered_bytes) DO(group) DO(groups) DO(has_room) DO(last_version)    \
    DO(later) DO(layer) DO(left) DO(note_all_durable) DO(number) DO(offset) DO(oid) DO(owner)       \
    DO(payload) DO(place) DO(prev) DO(remove) DO(replicas) DO(request) DO(size) DO(span) DO(stamp)  \
    DO(state) DO(under_way) DO(unique) DO(unreported_bytes) DO(used) DO(version) DO(writes)
#define DECLARE_NAME(each) PyObject *each;
#define MAKE_NAME(each) names.each = PyUnicode_InternFromString(#each);
static struct {
    FOR_EACH_NAME(DECLARE_NAME)
} names;

static int make_commit_names(void) {
    FOR_EACH_NAME(MAKE_NAME)
    return is_sound();
}

/* The twin's `FileLease`, and its `DiskLease`. */
typedef struct {
    uint64_t fh;
    PyObject *lease; /* NULL if it was refused. It keeps the other objects alive. */
    uint64_t most_cost, token, layer, first_oid, size, stamp;
    uint32_t epoch, vdi;
    int may_flush;
    PyObject *admit, *written, *done, *pages, *creating, *states, *equal, *recall, *routes;
    PyObject *unwritten, *replicator, *sender, *cached, *cache, *unflushed;
    PyObject *gathered, *under_way; /* Of the sender, which keeps them for the whole run. */
} File;
typedef struct {
    Run *run;
    int (*answer)(Run *run, uint64_t fh, uint64_t unique, const void *data, size_t size);
    PyObject *numbers;
    PyObject *lease; /* NULL if the run takes only reads. */
    PyObject *new_write, *new_commit, *links, *files, *flights, *unsent;
    int file_count;
    File leased[MOST_LEASES];
} Commits;
/* The nodes that a flush goes to. */
typedef struct {
    int count;
    PyObject *links[MOST_LEASES];
    Stream *streams[MOST_LEASES];
} Members;
typedef struct {
    PyObject *write, *route;
    Header header;
} WriteRow;

/* `shared` is the twin's `Shared`, or None. Call `end_commits` even if this fails. */
static int begin_commits(Commits *commits, PyObject *shared) {
    commits->file_count = 0;
    commits->lease = NULL;
    return shared == Py_None ||
           PyArg_ParseTuple(shared, "OOOOOOO", &commits->lease, &commits->new_write, &commits->new_commit,
                            &commits->links, &commits->files, &commits->flights, &commits->unsent);
}

static void end_commits(Commits *commits) {
    for (int i = 0; i < commits->file_count; i++) Py_XDECREF(commits->leased[i].lease);
}

/* Returns an open file if Python leases it; else NULL. */
static File *file_of(Commits *commits, uint64_t fh) {
    File *file = commits->leased;
    for (; file < commits->leased + commits->file_count; file++)
        if (file->fh == fh) return file->lease ? file : NULL;
    if (commits->file_count == MOST_LEASES || !is_sound()) return NULL;
    commits->file_count++;
    *file = (File){.fh = fh};
    PyObject *lease = PyObject_CallFunction(commits->lease, "k", fh);
    if (!lease || lease == Py_None ||
        !PyArg_ParseTuple(lease, "kpOOO(IIkkkkkOOOOOOOOOOOO)", &file->most_cost, &file->may_flush,
                          &file->admit, &file->written, &file->done, &file->epoch, &file->vdi,
                          &file->token, &file->layer, &file->first_oid, &file->size, &file->stamp,
                          &file->pages, &file->creating, &file->states, &file->equal, &file->recall,
                          &file->routes, &file->unwritten, &file->replicator, &file->sender,
                          &file->cached, &file->cache, &file->unflushed)) {
        Py_XDECREF(lease);
        return NULL;
    }
    file->lease = lease;
    file->gathered = attribute(file->sender, names.gathered);
    file->under_way = attribute(file->sender, names.under_way);
    return file;
}

static void reply_to(Commits *commits, File *file, uint64_t unique, uint64_t size, uint64_t began_ns) {
    struct fuse_write_out written = {.size = (uint32_t)size};
    if (is_sound() && commits->answer(commits->run, file->fh, unique, &written, size ? sizeof written : 0) == 1)
        append_new(file->done, tuple_of(2, (uint64_t[]){size, (uint64_t)now_ns() - began_ns}));
}

/* -- writes ------------------------------------------------------------------------------------- */

static int has_room_for(const File *file, size_t size) {
    return length_of(file->gathered) + 1 < MOST_ROWS &&
           number_attribute(file->sender, names.gathered_bytes) + size < BATCH_BYTES &&
           (length_of(file->cached) + 1) * (REQUEST_COST + size) <= file->most_cost && is_sound();
}

/* Returns a borrowed state, or NULL. */
static PyObject *state_at(const File *file, uint64_t index) {
    uint64_t layer, oid = file->first_oid + index;
    PyObject *page = get_by_number(file->pages, index / PAGE_ENTRIES);
    if (!page || take_number(PySequence_GetItem(page, index % PAGE_ENTRIES), &layer) < 0) return NULL;
    PyObject *key = PyLong_FromUnsignedLong(index);
    int is_being_made = has_item(file->creating, key);
    Py_XDECREF(key);
    if (layer != file->layer || is_being_made || !is_sound()) return NULL;
    PyObject *state = get_by_number(file->states, oid);
    if (!state && is_sound() && succeeded(PyObject_CallFunction(file->recall, "k", oid)) == 1)
        state = get_by_number(file->states, oid);
    return state && attribute(state, names.replicas) == file->equal ? state : NULL;
}

/* Returns a borrowed list of links, or NULL. */
static PyObject *route_of(const File *file, PyObject *group) {
    PyObject *links = item_of(file->routes, group);
    Py_ssize_t count = links ? PyList_Size(links) : 0;
    if (count < 1 || has_item(file->unwritten, group)) return NULL;
    for (Py_ssize_t i = 0; i < count; i++)
        if (attribute(PyList_GetItem(links, i), names.has_room) != Py_True) return NULL;
    return links;
}

static int is_within_limits(const File *file, size_t size) {
    if (file->admit == Py_None) return 1;
    PyObject *result = PyObject_CallFunction(file->admit, "k", size);
    int is_admitted = result && PyObject_IsTrue(result) == 1;
    Py_XDECREF(result);
    return is_admitted;
}

/* Returns the write's place in the cache, or 0 if that is full. */
static uint64_t add_to_cache(const File *file, uint64_t offset, PyObject *payload) {
    uint64_t place = 0;
    PyObject *add_all = PyObject_GetAttr(file->cache, names.add_all);
    PyObject *places = add_all ? PyObject_CallFunction(add_all, "I(k)(O)", file->vdi, offset, payload) : NULL;
    if (length_of(places)) to_number(PyList_GetItem(places, 0), &place);
    Py_XDECREF(add_all);
    Py_XDECREF(places);
    return is_sound() ? place : 0;
}

static void remove_from_cache(const File *file, uint64_t place) {
    PyObject *number = PyLong_FromUnsignedLong(place);
    call_method(file->cache, names.remove, number);
    Py_XDECREF(number);
}

static void track(const File *file, PyObject *write, PyObject *state, size_t within, size_t size) {
    set_number_attribute(write, names.version, number_attribute(file->replicator, names.last_version) + 1);
    PyObject *version = attribute(write, names.version);
    set_attribute(file->replicator, names.last_version, version);
    set_attribute(write, names.prev, attribute(state, names.version));
    set_attribute(state, names.version, version);
    set_attribute(state, names.used, Py_True);
    PyList_Append(attribute(state, names.writes), write);
    PyObject *range = Py_BuildValue("kkO", within, within + size, attribute(write, names.payload));
    set_item(attribute(state, names.early), attribute(write, names.number), range);
    Py_XDECREF(range);
    set_item(file->cached, write, Py_None);
    set_item(file->under_way, write, Py_None);
    set_item(file->gathered, write, Py_None);
    uint64_t gathered_bytes = number_attribute(file->sender, names.gathered_bytes);
    set_number_attribute(file->sender, names.gathered_bytes, gathered_bytes + size);
}

/* Returns the write's file, or NULL if the write is left to Python. */
static File *cache_write(Commits *commits, uint64_t fh, uint64_t offset, const char *data, size_t size) {
    size_t within = offset % OBJECT;
    if ((offset | size) % BLOCK || size > LARGEST_CACHED || within + size > OBJECT) return NULL;
    File *file = file_of(commits, fh);
    if (!file || !has_room_for(file, size) || offset > file->size || offset + size > file->size) return NULL;
    PyObject *state = state_at(file, offset / OBJECT), *write = NULL;
    if (!state || !route_of(file, attribute(state, names.group))) return NULL;
    PyObject *payload = PyBytes_FromStringAndSize(data, (Py_ssize_t)size);
    uint64_t place = payload ? add_to_cache(file, offset, payload) : 0;
    /* The limits come last, because they count the write. */
    if (place && is_within_limits(file, size))
        write = PyObject_CallFunction(commits->new_write, "OOiikkOOk", file->replicator, state, OP_WRITE,
                                      EARLY_FLAG, within, size, payload, Py_None, place);
    else if (place)
        remove_from_cache(file, place);
    Py_XDECREF(payload);
    if (!write) return NULL;
    track(file, write, state, within, size);
    Py_DECREF(write);
    append_new(file->written, PyLong_FromSize_t(size));
    return file;
}

/* -- flushes ------------------------------------------------------------------------------------ */

static int add_members(Commits *commits, const File *file, PyObject *group, Members *members) {
    PyObject *links = route_of(file, group);
    for (Py_ssize_t i = 0; links && i < PyList_Size(links); i++) {
        PyObject *link = PyList_GetItem(links, i);
        int at = 0;
        while (at < members->count && members->links[at] != link) at++;
        if (at < members->count) continue;
        int fd = (int)number_attribute(link, names.fd);
        Stream *stream = is_sound() && at < MOST_LEASES ? stream_of(commits->run, fd, link) : NULL;
        if (!stream) return 0;
        members->links[at] = link;
        members->streams[members->count++] = stream;
    }
    return links != NULL;
}

static int find_members(Commits *commits, const File *file, Members *members) {
    PyObject *write, *group;
    members->count = 0;
    if (length_of(file->cached) != length_of(file->under_way) || length_of(file->gathered) > MOST_ROWS) return 0;
    for (Py_ssize_t at = 0; PyDict_Next(file->cached, &at, &write, NULL);) {
        PyObject *state = attribute(write, names.state);
        int is_parked = !number_attribute(write, names.request) && !has_item(file->gathered, write);
        if (is_parked || !has_item(file->under_way, write) || number_attribute(state, names.layer) != file->layer)
            return 0;
        if (!add_members(commits, file, attribute(state, names.group), members)) return 0;
    }
    PyObject *groups = PyObject_GetIter(attribute(file->unflushed, names.groups));
    int has_all = groups != NULL;
    while (has_all && (group = PyIter_Next(groups))) {
        has_all = add_members(commits, file, group, members);
        Py_DECREF(group);
    }
    Py_XDECREF(groups);
    return has_all && members->count && is_sound();
}

/* Gives a write or a commit the next request number, and the count of the nodes that it awaits. */
static uint32_t begin_attempt(Commits *commits, PyObject *change, size_t nodes) {
    PyObject *number = is_sound() ? PyIter_Next(commits->numbers) : NULL;
    set_attribute(change, names.request, number);
    Py_XDECREF(number);
    set_number_attribute(change, names.left, nodes);
    return (uint32_t)number_attribute(change, names.request);
}

static int make_row(Commits *commits, const File *file, PyObject *write, WriteRow *row) {
    PyObject *state = attribute(write, names.state), *group = attribute(state, names.group);
    uint64_t place[2];
    row->write = write;
    row->route = item_of(file->routes, group);
    if (!row->route) PyErr_SetObject(PyExc_KeyError, group);
    if (!is_sound() || to_numbers(group, 2, place) < 0) return 0;
    set_number_attribute(write, names.epoch, file->epoch);
    row->header = (Header){
        .op = OP_WRITE,
        .flags = (uint8_t)number_attribute(write, names.flags),
        .request = begin_attempt(commits, write, length_of(row->route)),
        .epoch = file->epoch,
        .vdi = file->vdi,
        .pool = (uint8_t)place[0],
        .pg = (uint16_t)place[1],
        .token = file->token,
        .oid = number_attribute(state, names.oid),
        .offset = (uint32_t)number_attribute(write, names.offset),
        .span = (uint32_t)number_attribute(write, names.span),
        .prev = number_attribute(write, names.prev),
        .version = number_attribute(write, names.version),
    };
    return is_sound();
}

static void copy_data(const WriteRow *row, char *out) {
    Py_buffer data;
    PyObject *payload = attribute(row->write, names.payload);
    if (!is_sound() || PyObject_GetBuffer(payload, &data, PyBUF_SIMPLE) < 0) return;
    if (data.len == row->header.span) memcpy(out, data.buf, row->header.span);
    else PyErr_SetString(PyExc_ValueError, "a write's data and span differ");
    PyBuffer_Release(&data);
}

static void await_reply(PyObject *link, PyObject *change) {
    set_item(attribute(link, names.changes), attribute(change, names.request), change);
}

/* Queues a flush for one member, with its share of the rows. */
static void queue_share(PyObject *link, Stream *stream, Header flush, const WriteRow *rows, size_t count) {
    const WriteRow *share[MOST_ROWS];
    size_t size = 0;
    for (const WriteRow *row = rows; row < rows + count; row++) {
        if (!has_item(row->route, link)) continue;
        share[flush.span++] = row;
        size += sizeof(Header) + row->header.span;
    }
    char *payload = PyMem_Malloc(size);
    if (!payload) PyErr_NoMemory();
    for (size_t i = 0, at = flush.span * sizeof(Header); i < flush.span && is_sound(); i++) {
        memcpy(payload + i * sizeof(Header), &share[i]->header, sizeof(Header));
        copy_data(share[i], payload + at);
        at += share[i]->header.span;
        await_reply(link, share[i]->write);
    }
    flush.op = flush.span ? OP_WRITES : OP_FLUSH;
    if (is_sound()) queue_frame(stream, &flush, payload, size);
    PyMem_Free(payload);
}

static void send_commit(Commits *commits, const File *file, PyObject *commit, const Members *members) {
    Header flush = {.flags = BEHIND_FLAG, .vdi = file->vdi, .token = file->token, .version = file->layer};
    flush.request = begin_attempt(commits, commit, (size_t)members->count);
    WriteRow rows[MOST_ROWS];
    size_t count = 0;
    PyObject *write;
    for (Py_ssize_t at = 0; PyDict_Next(file->gathered, &at, &write, NULL);)
        if (!make_row(commits, file, write, &rows[count++])) return;
    for (int i = 0; i < members->count; i++) {
        queue_share(members->links[i], members->streams[i], flush, rows, count);
        await_reply(members->links[i], commit);
    }
    PyDict_Clear(file->gathered);
    set_number_attribute(file->sender, names.gathered_bytes, 0);
    for (Py_ssize_t at = 0; PyDict_Next(file->cached, &at, &write, NULL);)
        set_item(attribute(commit, names.ahead), write, attribute(write, names.request));
    set_item(commits->flights, commit, Py_None);
}

/* Flushes for an FSYNC, or for a synchronous write of `size` bytes that has been cached. */
static int flush_file(Commits *commits, File *file, const struct fuse_in_header *asked, size_t size,
                      uint64_t began_ns) {
    PyObject *version = attribute(file->replicator, names.last_version);
    if (!is_sound()) return 0;
    PyObject *commit = PyObject_CallFunction(commits->new_commit, "kkIkkkO", file->fh, asked->unique,
                                             asked->pid, size, began_ns, file->stamp, version);
    if (!commit) return 0;
    Members members;
    int can_send = file->may_flush && find_members(commits, file, &members);
    if (can_send) {
        send_commit(commits, file, commit, &members);
    } else if (size) {
        PyList_Append(commits->unsent, commit);
        commits->run->is_ending = 1;
    }
    Py_DECREF(commit);
    return can_send || size;
}

static int take_write(Commits *commits, const struct fuse_in_header *asked, const char *body, size_t length,
                      uint64_t began_ns) {
    struct fuse_write_in write;
    if (length <= sizeof write) return 0;
    memcpy(&write, body, sizeof write);
    if (length != sizeof write + write.size || write.flags & O_APPEND) return 0;
    if (write.flags & O_DSYNC) {
        const File *synchronous = file_of(commits, write.fh);
        if (!synchronous || !synchronous->may_flush) return 0;
    }
    File *file = cache_write(commits, write.fh, write.offset, body + sizeof write, write.size);
    if (!file) return 0;
    if (write.flags & O_DSYNC) return flush_file(commits, file, asked, write.size, began_ns);
    reply_to(commits, file, asked->unique, write.size, began_ns);
    return 1;
}

static int take_commit_request(Commits *commits, const char *request, size_t length) {
    struct fuse_in_header asked;
    if (!commits->lease || length < sizeof asked + sizeof(uint64_t)) return 0;
    memcpy(&asked, request, sizeof asked);
    const char *body = request + sizeof asked;
    uint64_t began_ns = (uint64_t)now_ns();
    int is_taken = 0;
    if (asked.opcode == FUSE_WRITE) {
        is_taken = take_write(commits, &asked, body, length - sizeof asked, began_ns);
    } else if (asked.opcode == FUSE_FSYNC) {
        File *file = file_of(commits, load_number(body, sizeof(uint64_t)));
        is_taken = file && flush_file(commits, file, &asked, 0, began_ns);
    }
    return is_sound() ? is_taken : -1;
}

/* -- replies of the nodes ----------------------------------------------------------------------- */

static int complete_write(Commits *commits, PyObject *write) {
    uint64_t fh;
    if (to_number(item_of(commits->files, attribute(write, names.owner)), &fh) < 0) return 0;
    File *file = file_of(commits, fh);
    if (!file || !has_item(file->cached, write)) return 0;
    PyObject *state = attribute(write, names.state), *writes = attribute(state, names.writes);
    if (!length_of(writes) || PyList_GetItem(writes, 0) != write) return 0;
    if (length_of(attribute(state, names.later)) || number_attribute(state, names.layer) != file->layer) return 0;
    PySequence_DelItem(writes, 0);
    delete_item(attribute(state, names.early), attribute(write, names.number));
    delete_item(file->under_way, write);
    delete_item(file->cached, write);
    /* In this order: the next process must find the write, or know that it needs a flush. */
    PyObject *completed = Py_BuildValue("[O]", write);
    call_method(file->unflushed, names.completed, completed);
    Py_XDECREF(completed);
    call_method(file->cache, names.remove, attribute(write, names.place));
    return 1;
}

static int has_succeeded(PyObject *commit, const File *file) {
    PyObject *ahead = attribute(commit, names.ahead), *write, *request;
    for (Py_ssize_t at = 0; PyDict_Next(ahead, &at, &write, &request);)
        if (number_attribute(write, names.request) != PyLong_AsUnsignedLong(request)) return 0;
    return number_attribute(commit, names.stamp) == file->stamp &&
           number_attribute(commit, names.version) == number_attribute(file->replicator, names.last_version) &&
           !length_of(file->cached);
}

static int finish_commit(Commits *commits, PyObject *commit) {
    File *file = file_of(commits, number_attribute(commit, names.fh));
    if (!file || !has_succeeded(commit, file)) return 0;
    delete_item(commits->flights, commit);
    call_method(file->unflushed, names.note_all_durable, NULL);
    reply_to(commits, file, number_attribute(commit, names.unique), number_attribute(commit, names.size),
             number_attribute(commit, names.began_ns));
    return 1;
}

/* `changes` keeps the change alive until the last step. */
static int count_ack(Commits *commits, PyObject *changes, uint64_t number) {
    PyObject *change = is_sound() ? get_by_number(changes, number) : NULL;
    if (!change || number_attribute(change, names.request) != number) return 0;
    int64_t left = (int64_t)number_attribute(change, names.left);
    if (left < 1) return 0;
    if (left == 1) {
        int is_commit = has_item(commits->flights, change);
        if (!(is_commit ? finish_commit(commits, change) : complete_write(commits, change))) return 0;
    }
    set_number_attribute(change, names.left, (uint64_t)left - 1);
    PyObject *key = PyLong_FromUnsignedLong(number);
    delete_item(changes, key);
    Py_XDECREF(key);
    return 1;
}

static int take_acks(Commits *commits, const Stream *stream, const Header *header, const char *payload) {
    size_t size = header->length - sizeof *header;
    PyObject *link = commits->lease ? get_by_number(commits->links, (uint64_t)stream->fd) : NULL;
    if (!link || attribute(link, names.has_room) != Py_True) return missing();
    if (!(header->flags & ROOM_FLAG) || size % sizeof(uint32_t)) return 0;
    set_number_attribute(link, names.unreported_bytes, 0);
    PyObject *changes = attribute(link, names.changes);
    for (size_t at = 0; at < size; at += sizeof(uint32_t))
        if (!count_ack(commits, changes, load_number(payload + at, sizeof(uint32_t)))) return missing();
    return is_sound() ? 1 : -1;
}

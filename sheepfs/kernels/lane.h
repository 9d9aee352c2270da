/* What both sides of the read lane share: the loop, and frames on sockets. See the twin, lane.py.
 *
 * Unless they say otherwise, functions that return an int return 1 if the lane has done the work,
 * 0 if that is left to Python, and -1 with an exception.
 */
#define PY_SSIZE_T_CLEAN
#include "integers.h"

#include <xxhash.h>

#include <errno.h>
#include <stddef.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { RUN_NS = 50000000, ROUND = 16, MOST_LEASES = 64, SEAL_BYTES = 32 };
/* As in sheepfs/identity/sealing.py, and the items of the twin's `Ciphers`. */
enum { LENGTH_BYTES = 4, NONCE_BYTES = 12, TAG_BYTES = 16 };
enum { HEADER_NONCES, ENCRYPT_HEADER, DECRYPT_HEADER, PAYLOAD_NONCES, ENCRYPT_PAYLOAD, DECRYPT_PAYLOAD };
/* As in sheepfs/core/wire.py. */
enum { BLOCK = 4096, MAX_READS = 64, READS = 34, REPLY = 128, FLAG_READER = 8, FLAG_SHOW = 16 };
typedef struct {
    uint32_t length;
    uint8_t op, flags;
    uint16_t status;
    uint64_t checksum;
    uint32_t request, epoch, vdi;
    uint8_t pool, padding;
    uint16_t pg;
    uint64_t token, oid;
    uint32_t offset, span;
    uint64_t prev, version;
} Header;
typedef struct {
    uint64_t oid;
    uint8_t pool, padding;
    uint16_t pg;
    uint32_t offset;
} Row;
_Static_assert(sizeof(Header) == 72 && sizeof(Row) == 16, "no padding is added");
enum { SEALED_HEADER = sizeof(Header) + TAG_BYTES };

typedef struct {
    int fd;
    PyObject *lease; /* NULL if it was refused. It keeps `owner` and `seal` alive. */
    PyObject *owner, *seal, *unsent;
    PyObject *ciphers; /* NULL unless the stream is sealed. */
    uint64_t opened;   /* The seal's `received`, which is written back when the run ends. */
    Py_buffer buffer;
    char *queue; /* The frames that leave at the end of this round. */
    size_t queued_bytes;
    PyObject *hand_over; /* These three are as in the twin's `StreamLease`. */
    uint64_t handed_bytes, most_handed_bytes;
    int prefers_threads; /* They send even if the lane could. */
    uint64_t session, last_request, received_bytes, start, end;
} Stream;
typedef struct Run {
    PyObject *side;
    int (*end_round)(struct Run *); /* If `serve` sets it, it is called before each round's send. */
    int is_ending, stream_count;
    Stream streams[MOST_LEASES];
} Run;
/* Gets a checked frame: its header, and all its bytes. */
typedef int (*Take)(Run *run, Stream *stream, const Header *header, const char *frame);

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

static uint64_t mask_of(size_t rows) { return rows < 64 ? (UINT64_C(1) << rows) - 1 : UINT64_MAX; }

/* For something that was not found. */
static int missing(void) { return PyErr_Occurred() ? -1 : 0; }

/* For the result of a call that only has to succeed. */
static int succeeded(PyObject *result) {
    if (!result) return -1;
    Py_DECREF(result);
    return 1;
}

/* Appends a new reference, which may be NULL, and gives it up. */
static int append_new(PyObject *list, PyObject *item) {
    int status = item && PyList_Append(list, item) == 0 ? 1 : -1;
    Py_XDECREF(item);
    return status;
}

static int set_number(PyObject *list, Py_ssize_t index, uint64_t value) {
    PyObject *number = PyLong_FromUnsignedLong(value);
    return number && PyList_SetItem(list, index, number) == 0 ? 1 : -1;
}

static int borrow_seal(Stream *stream) {
    if (take_number(PyObject_GetAttrString(stream->seal, "received"), &stream->opened) < 0) return -1;
    return (stream->ciphers = PyObject_GetAttrString(stream->seal, "ciphers")) ? 1 : -1;
}

static void return_seal(Stream *stream) {
    PyObject *opened = PyErr_Occurred() ? NULL : PyLong_FromUnsignedLong(stream->opened);
    if (opened) PyObject_SetAttrString(stream->seal, "received", opened);
    Py_XDECREF(opened);
    Py_DECREF(stream->ciphers);
}

/* Returns a connection if Python leases it; else NULL, perhaps with an exception. */
static Stream *stream_of(Run *run, int fd, PyObject *link) {
    Stream *stream = run->streams;
    for (; stream < run->streams + run->stream_count; stream++)
        if (stream->fd == fd) return stream->lease ? stream : NULL;
    if (run->stream_count == MOST_LEASES) return NULL;
    run->stream_count++;
    *stream = (Stream){.fd = fd};
    PyObject *lease = PyObject_CallMethod(run->side, "lease_stream", "iO", fd, link);
    if (lease && lease != Py_None &&
        PyArg_ParseTuple(lease, "Ow*kOkOkk", &stream->owner, &stream->buffer, &stream->session,
                         &stream->seal, &stream->last_request, &stream->hand_over,
                         &stream->handed_bytes, &stream->most_handed_bytes)) {
        stream->lease = lease;
        return stream->seal == Py_None || borrow_seal(stream) == 1 ? stream : NULL;
    }
    Py_XDECREF(lease);
    return NULL;
}

static uint64_t checksum_of(const Stream *stream, const Header *header, const char *payload) {
    const char *bytes = (const char *)header;
    size_t size = header->length - sizeof *header, rest = offsetof(Header, request);
    uint64_t seed = load_number(bytes, 8) ^ stream->session ^ (size ? XXH3_64bits(payload, size) : 0);
    return XXH3_64bits_withSeed(bytes + rest, sizeof *header - rest, seed);
}

/* Calls one of the stream's ciphers. The first `clear` bytes of `in` are only authenticated, and
 * those of `out` are left alone. */
static int apply_cipher(const Stream *stream, int which, uint64_t number, const void *in,
                        size_t in_size, void *out, size_t out_size, size_t clear) {
    char nonce[NONCE_BYTES] = {0};
    store_number(nonce, sizeof number, number);
    PyObject *cipher = PyTuple_GetItem(stream->ciphers, which);
    if (!cipher) return -1;
    PyObject *from = PyMemoryView_FromMemory((char *)in + clear, (Py_ssize_t)(in_size - clear), PyBUF_READ);
    PyObject *to = PyMemoryView_FromMemory((char *)out + clear, (Py_ssize_t)(out_size - clear), PyBUF_WRITE);
    return succeeded(PyObject_CallFunction(cipher, "y#Ny#N", nonce, sizeof nonce, from,
                                           clear ? in : NULL, clear, to));
}

static int next_nonce(const Stream *stream, int which, uint64_t *nonce) {
    PyObject *counter = PyTuple_GetItem(stream->ciphers, which);
    if (counter && PyIter_Check(counter)) return take_number(PyIter_Next(counter), nonce) < 0 ? -1 : 1;
    return succeeded(PyErr_Format(PyExc_TypeError, "nonces must be an iterator"));
}

static size_t sealed_length(size_t size) { return SEALED_HEADER + (size ? size + TAG_BYTES : 0); }

/* Writes the sealed form of a frame with a payload of `size` bytes. */
static int seal_frame(const Stream *stream, Header header, const void *payload, size_t size, char *out) {
    uint64_t nonce;
    header.length = (uint32_t)sealed_length(size);
    header.checksum = 0;
    memcpy(out, &header, LENGTH_BYTES);
    if ((size && next_nonce(stream, PAYLOAD_NONCES, &header.checksum) < 0) ||
        next_nonce(stream, HEADER_NONCES, &nonce) < 0 ||
        apply_cipher(stream, ENCRYPT_HEADER, nonce, &header, sizeof header, out, SEALED_HEADER,
                     LENGTH_BYTES) < 0)
        return -1;
    if (!size) return 1;
    return apply_cipher(stream, ENCRYPT_PAYLOAD, header.checksum, payload, size, out + SEALED_HEADER,
                        size + TAG_BYTES, 0);
}

/* Decrypts a frame with a payload of `size` bytes. The payload goes right behind `out`. */
static int open_frame(const Stream *stream, const char *sealed, size_t size, Header *out) {
    out->length = (uint32_t)(sizeof *out + size);
    if (apply_cipher(stream, DECRYPT_HEADER, stream->opened, sealed, SEALED_HEADER, out, sizeof *out,
                     LENGTH_BYTES) == 1 &&
        (!size || apply_cipher(stream, DECRYPT_PAYLOAD, out->checksum, sealed + SEALED_HEADER,
                               size + TAG_BYTES, out + 1, size, 0) == 1))
        return 1;
    PyErr_Clear(); /* Python opens the frame again, and reports the error. */
    return 0;
}

static int offer_sealed(Run *run, Stream *stream, const char *sealed, size_t length, Take take) {
    size_t size = length > sizeof(Header) + SEAL_BYTES ? length - sizeof(Header) - SEAL_BYTES : 0;
    if (length != sealed_length(size)) return 0;
    Header *frame = PyMem_Malloc(sizeof *frame + size);
    if (!frame) return succeeded(PyErr_NoMemory());
    int status = open_frame(stream, sealed, size, frame);
    if (status == 1) status = take(run, stream, frame, (const char *)frame);
    if (status == 1) stream->opened++;
    PyMem_Free(frame);
    return status;
}

static int receive(Run *run, Stream *stream, size_t largest, Take take) {
    if (stream->start == stream->end) stream->start = stream->end = 0;
    size_t capacity = (size_t)stream->buffer.len;
    char *space = (char *)stream->buffer.buf + stream->end;
    ssize_t size = recv(stream->fd, space, capacity - stream->end, MSG_DONTWAIT);
    if (size <= 0) return 0;
    stream->end += (size_t)size;
    stream->received_bytes += (size_t)size;
    Header header;
    for (size_t left; (left = stream->end - stream->start) >= sizeof header;) {
        const char *frame = (char *)stream->buffer.buf + stream->start;
        memcpy(&header, frame, sizeof header);
        size_t length = header.length;
        if (length < sizeof header || length > sizeof header + SEAL_BYTES + largest) return 0;
        if (length > left) return stream->start + length <= capacity;
        int status = 0;
        if (stream->seal != Py_None) status = offer_sealed(run, stream, frame, length, take);
        else if (header.checksum == checksum_of(stream, &header, frame + sizeof header))
            status = take(run, stream, &header, frame);
        if (status < 1) return status;
        stream->start += length;
    }
    return stream->start == stream->end;
}

/* Gives the sending threads a copy of frames that must not overtake theirs. 0: the caller sends. */
static int hand_to_threads(Run *run, Stream *stream, const struct iovec parts[2]) {
    uint64_t *handed = &stream->handed_bytes;
    if (stream->unsent || stream->hand_over == Py_None) return 0;
    if (*handed && take_number(PyObject_CallNoArgs(stream->hand_over), handed) < 0) return -1;
    if (!*handed && !stream->prefers_threads) return 0;
    PyObject *left = PyObject_CallFunction(stream->hand_over, parts[1].iov_len ? "y#y#" : "y#",
                                           parts[0].iov_base, parts[0].iov_len, parts[1].iov_base,
                                           parts[1].iov_len);
    if (take_number(left, handed) < 0) return -1;
    if (*handed > stream->most_handed_bytes) run->is_ending = 1;
    return 1;
}

static int send_parts(Run *run, Stream *stream, struct iovec parts[2]) {
    int status = hand_to_threads(run, stream, parts);
    if (status) return status;
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = 2};
    ssize_t result = stream->unsent ? 0 : sendmsg(stream->fd, &message, MSG_DONTWAIT | MSG_NOSIGNAL);
    size_t sent = result < 0 ? 0 : (size_t)result;
    for (struct iovec *part = parts; part < parts + 2; part++) {
        size_t gone = Py_MIN(sent, part->iov_len);
        sent -= gone;
        if (gone == part->iov_len) continue;
        run->is_ending = 1;
        PyObject *rest = PyBytes_FromStringAndSize((char *)part->iov_base + gone,
                                                   (Py_ssize_t)(part->iov_len - gone));
        if (stream->unsent) PyBytes_ConcatAndDel(&stream->unsent, rest);
        else stream->unsent = rest;
        if (!stream->unsent) return -1;
    }
    return 1;
}

/* Adds a frame to those that share one system call at the end of the round. */
static int queue_frame(Stream *stream, Header *header, const void *payload, size_t size) {
    size_t length = stream->seal == Py_None ? sizeof *header + size : sealed_length(size);
    char *queue = PyMem_Realloc(stream->queue, stream->queued_bytes + length);
    if (!queue) return succeeded(PyErr_NoMemory());
    char *out = queue + stream->queued_bytes;
    stream->queue = queue;
    stream->queued_bytes += length;
    if (stream->seal != Py_None) return seal_frame(stream, *header, payload, size, out);
    header->length = (uint32_t)length;
    header->checksum = checksum_of(stream, header, payload);
    memcpy(out, header, sizeof *header);
    if (size) memcpy(out + sizeof *header, payload, size);
    return 1;
}

static int send_queue(Run *run, Stream *stream) {
    if (!stream->queued_bytes) return 1;
    struct iovec parts[2] = {{stream->queue, stream->queued_bytes}};
    stream->queued_bytes = 0;
    return send_parts(run, stream, parts);
}

/* Sends a frame at once, behind those that are queued. */
static int send_frame(Run *run, Stream *stream, Header *header, void *payload, size_t size) {
    if (stream->seal != Py_None || stream->queued_bytes)
        return queue_frame(stream, header, payload, size) < 0 ? -1 : send_queue(run, stream);
    header->length = (uint32_t)(sizeof *header + size);
    header->checksum = checksum_of(stream, header, payload);
    return send_parts(run, stream, (struct iovec[]){{header, sizeof *header}, {payload, size}});
}

static void return_streams(Run *run) {
    for (Stream *stream = run->streams; stream < run->streams + run->stream_count; stream++) {
        if (!stream->lease) continue;
        PyBuffer_Release(&stream->buffer);
        PyMem_Free(stream->queue);
        if (stream->ciphers) return_seal(stream);
        if (!PyErr_Occurred() && (stream->unsent || (stream->unsent = PyBytes_FromString(""))))
            succeeded(PyObject_CallMethod(run->side, "return_stream", "ikkkOk", stream->fd,
                                          stream->received_bytes, stream->start, stream->end,
                                          stream->unsent, stream->last_request));
        Py_XDECREF(stream->unsent);
        Py_DECREF(stream->lease);
    }
}

/* Offers readable descriptors to `serve`; returns the events that it has left to Python.
 * `ring` is the descriptor of an io_uring, or -1. */
static PyObject *loop(Run *run, PyObject *epoll, double timeout_s, int (*serve)(Run *, int), int ring) {
    int fd = PyObject_AsFileDescriptor(epoll), count;
    PyObject *left = fd < 0 ? NULL : PyList_New(0);
    int64_t now = now_ns(), until = now + (int64_t)(Py_MAX(0, Py_MIN(timeout_s, 3600)) * 1e9);
    run->is_ending = run->stream_count = 0;
    run->end_round = NULL;
    while (left && !run->is_ending) {
        struct epoll_event events[ROUND];
        Py_BEGIN_ALLOW_THREADS
        count = epoll_wait(fd, events, ROUND, (int)((until - now + 999999) / 1000000));
        Py_END_ALLOW_THREADS
        /* io_uring interrupts the wait for each completion. A signal also wakes trio's descriptor. */
        if (count < 0 && errno != EINTR) {
            PyErr_SetFromErrno(PyExc_OSError);
            break;
        }
        /* Looking at the ring right away saves the second wait that would report it. */
        if (count < 0 && ring >= 0 && serve(run, ring) < 0) break;
        for (int i = 0, status = 0; i < count && status >= 0; i++) {
            status = events[i].events == EPOLLIN ? serve(run, events[i].data.fd) : 0;
            if (status < 1) run->is_ending = 1;
            if (!status)
                status = append_new(left, Py_BuildValue("iI", events[i].data.fd, events[i].events));
        }
        if (run->end_round && !PyErr_Occurred()) run->end_round(run);
        for (int i = 0; i < run->stream_count && !PyErr_Occurred(); i++) send_queue(run, &run->streams[i]);
        if (PyErr_Occurred()) break;
        now = now_ns();
        until = Py_MIN(until, now + RUN_NS);
        if (!count || now >= until) break;
    }
    return_streams(run);
    if (PyErr_Occurred()) Py_CLEAR(left);
    return left;
}

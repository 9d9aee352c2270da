/* Takes a burst of requests from /dev/fuse, and writes its replies. See the twin, fuse_bursts.py.
 *
 * Always holds: the descriptor does not block, so the GIL is kept.
 */
#include <Python.h>

#include <errno.h>
#include <linux/fuse.h>
#include <string.h>
#include <unistd.h>

typedef struct {
    PyObject *reads, *writes;
    unsigned long long largest, last_end, other_flags;
} Burst;
/* A read has handle, offset and size in the same places. */
typedef struct {
    struct fuse_in_header header;
    struct fuse_write_in in;
} Request;

/* Takes over both references, of which either may be NULL. */
static int put(PyObject *dict, PyObject *key, PyObject *value) {
    int status = key && value ? PyDict_SetItem(dict, key, value) : -1;
    Py_XDECREF(key);
    Py_XDECREF(value);
    return status;
}

/* Returns whether it was added, or -1 with an exception. */
static int add_request(const Py_buffer *buffer, Py_ssize_t length, const Burst *burst) {
    Request request;
    if (length < (Py_ssize_t)sizeof request || length > buffer->len) return 0;
    memcpy(&request, buffer->buf, sizeof request);
    unsigned long long unique = request.header.unique;
    unsigned long long offset = request.in.offset, size = request.in.size;
    int is_read = request.header.opcode == FUSE_READ;
    int is_plain = request.header.opcode == FUSE_WRITE && (size_t)length == sizeof request + size &&
                   !(request.in.flags & burst->other_flags) && size <= burst->largest &&
                   offset <= burst->last_end && size <= burst->last_end - offset;
    if (!is_read && !is_plain) return 0;
    PyObject *fh = PyLong_FromUnsignedLongLong(request.in.fh);
    PyObject *of_file = fh ? PyObject_GetItem(is_read ? burst->reads : burst->writes, fh) : NULL;
    Py_XDECREF(fh);
    if (!of_file) return -1;
    int status;
    if (is_read)
        status = put(of_file, PyLong_FromUnsignedLongLong(unique), Py_BuildValue("KK", offset, size));
    else {
        PyObject *data = PyBytes_FromStringAndSize((char *)buffer->buf + sizeof request, size);
        PyObject *row = Py_BuildValue("KKKN", unique, offset, size, data);
        status = row ? PyList_Append(of_file, row) : -1;
        Py_XDECREF(row);
    }
    Py_DECREF(of_file);
    return status < 0 ? -1 : 1;
}

static int take_burst(PyObject *given, Burst *b) {
    return PyArg_ParseTuple(given, "OOKKK", &b->reads, &b->writes, &b->largest, &b->last_end,
                            &b->other_flags);
}

static PyObject *add(PyObject *Py_UNUSED(module), PyObject *args) {
    Py_buffer buffer;
    Py_ssize_t length;
    Burst burst;
    if (!PyArg_ParseTuple(args, "y*nO&:add", &buffer, &length, take_burst, &burst)) return NULL;
    int added = add_request(&buffer, length, &burst);
    PyBuffer_Release(&buffer);
    return added < 0 ? NULL : PyBool_FromLong(added);
}

static PyObject *gather_into(int fd, const Py_buffer *buffer, const Burst *burst, int most) {
    int count = 0;
    for (; count < most; count++) {
        Py_ssize_t length = read(fd, buffer->buf, (size_t)buffer->len);
        if (length < 0 && (count || errno == EAGAIN)) break;
        if (length < 0) return PyErr_SetFromErrno(PyExc_OSError);
        int added = add_request(buffer, length, burst);
        if (added <= 0) return added ? NULL : Py_BuildValue("in", count, length);
    }
    return Py_BuildValue("iO", count, Py_None);
}

static PyObject *gather(PyObject *Py_UNUSED(module), PyObject *args) {
    Py_buffer buffer;
    Burst burst;
    int fd, most;
    if (!PyArg_ParseTuple(args, "iw*O&i:gather", &fd, &buffer, take_burst, &burst, &most)) return NULL;
    PyObject *result = gather_into(fd, &buffer, &burst, most);
    PyBuffer_Release(&buffer);
    return result;
}

static PyObject *encode_reply(PyObject *key, PyObject *payload) {
    struct fuse_out_header header = {.unique = PyLong_AsUnsignedLongLong(key)};
    Py_buffer data;
    if (PyErr_Occurred() || PyObject_GetBuffer(payload, &data, PyBUF_SIMPLE) < 0) return NULL;
    PyObject *reply = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)sizeof header + data.len);
    if (reply) {
        header.len = (uint32_t)PyBytes_Size(reply);
        memcpy(PyBytes_AsString(reply), &header, sizeof header);
        memcpy(PyBytes_AsString(reply) + sizeof header, data.buf, (size_t)data.len);
    }
    PyBuffer_Release(&data);
    return reply;
}

static PyObject *encode_replies(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *payloads, *key, *payload;
    if (!PyArg_ParseTuple(args, "O!:encode_replies", &PyDict_Type, &payloads)) return NULL;
    PyObject *replies = PyList_New(0);
    for (Py_ssize_t at = 0; replies && PyDict_Next(payloads, &at, &key, &payload);) {
        PyObject *reply = encode_reply(key, payload);
        if (!reply || PyList_Append(replies, reply) < 0) Py_CLEAR(replies);
        Py_XDECREF(reply);
    }
    return replies;
}

static PyObject *write_each(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *replies;
    int fd;
    if (!PyArg_ParseTuple(args, "iO!:write_each", &fd, &PyTuple_Type, &replies)) return NULL;
    PyObject *refused = PyDict_New();
    for (Py_ssize_t i = 0, size; refused && i < PyTuple_Size(replies); i++) {
        char *reply;
        int status = PyBytes_AsStringAndSize(PyTuple_GetItem(replies, i), &reply, &size);
        if (!status && TEMP_FAILURE_RETRY(write(fd, reply, (size_t)size)) < 0) {
            int code = errno;
            status = put(refused, PyLong_FromSsize_t(i), PyLong_FromLong(code));
        }
        if (status) Py_CLEAR(refused);
    }
    return refused;
}

static PyMethodDef methods[] = {
    {"gather", gather, METH_VARARGS, NULL},
    {"add", add, METH_VARARGS, NULL},
    {"encode_replies", encode_replies, METH_VARARGS, NULL},
    {"write_each", write_each, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT, .m_name = "_fuse_bursts", .m_size = -1, .m_methods = methods,
};

PyMODINIT_FUNC PyInit__fuse_bursts(void) { return PyModule_Create(&module); }

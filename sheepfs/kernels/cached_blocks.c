/* Reads blocks that are in the page cache, and compares their checksums. See cached_blocks.py. */
#include <Python.h>
#include <xxhash.h>

#include <errno.h>
#include <stdint.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <unistd.h>

#define BLOCK 4096
#define BLOCKS 1024

static size_t page_size;

static int is_cached(uintptr_t address, size_t size) {
    unsigned char found[BLOCKS + 1]; /* No page is smaller than a block. */
    size_t skip = address % page_size;
    if (mincore((void *)(address - skip), skip + size, found)) return 0;
    for (size_t i = 0; i * page_size < skip + size; i++)
        if (!(found[i] & 1)) return 0;
    return 1;
}

static PyObject *read_range(int fd, uintptr_t address, const char *sums, size_t first, size_t count) {
    size_t offset = first * BLOCK, size = count * BLOCK;
    if (!is_cached(address + offset, size)) Py_RETURN_NONE;
    PyObject *data = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (!data) return NULL;
    char *bytes = PyBytes_AsString(data);
    ssize_t got = preadv2(fd, &(struct iovec){bytes, size}, 1, (off_t)offset, RWF_NOWAIT);
    if (got != (ssize_t)size) {
        int has_failed = got < 0 && errno != EAGAIN && errno != EINTR;
        if (has_failed) PyErr_SetFromErrno(PyExc_OSError);
        Py_DECREF(data);
        return has_failed ? NULL : Py_NewRef(Py_None);
    }
    for (size_t i = 0; i < count; i++) {
        uint64_t expected;
        memcpy(&expected, sums + (first + i) * sizeof expected, sizeof expected);
        if (XXH3_64bits(bytes + i * BLOCK, BLOCK) != expected) {
            Py_DECREF(data);
            return PyBytes_FromStringAndSize(NULL, 0);
        }
    }
    return data;
}

static PyObject *read_checked(PyObject *Py_UNUSED(module), PyObject *args) {
    int fd;
    unsigned long long address;
    Py_buffer sums;
    Py_ssize_t first, count;
    if (!PyArg_ParseTuple(args, "iKy*nn:read_checked", &fd, &address, &sums, &first, &count))
        return NULL;
    PyObject *result = NULL;
    if (first < 0 || count < 1 || count > BLOCKS || first > sums.len / 8 - count)
        PyErr_SetString(PyExc_ValueError, "the blocks are not in the table");
    else
        result = read_range(fd, (uintptr_t)address, sums.buf, (size_t)first, (size_t)count);
    PyBuffer_Release(&sums);
    return result;
}

static PyMethodDef methods[] = {
    {"read_checked", read_checked, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT, .m_name = "_cached_blocks", .m_size = -1, .m_methods = methods,
};

PyMODINIT_FUNC PyInit__cached_blocks(void) {
    page_size = (size_t)sysconf(_SC_PAGESIZE);
    return PyModule_Create(&module);
}

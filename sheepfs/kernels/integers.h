/* Integers in bytes and in Python objects, for the kernels of the read lane. */
#include <Python.h>

#include <stdint.h>
#include <string.h>

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "the formats are little-endian");

/* Returns the number in `size` bytes, which need not be aligned. */
static inline uint64_t load_number(const char *at, size_t size) {
    uint64_t value = 0;
    memcpy(&value, at, size);
    return value;
}

static inline void store_number(char *at, size_t size, uint64_t value) { memcpy(at, &value, size); }

/* `object` may be the NULL of a call that has failed. Returns -1 with an exception. */
static inline int to_number(PyObject *object, uint64_t *value) {
    if (!object) return -1;
    *value = PyLong_AsUnsignedLong(object);
    return *value == UINT64_MAX && PyErr_Occurred() ? -1 : 0;
}

/* Like `to_number`, and gives up the reference. */
static inline int take_number(PyObject *object, uint64_t *value) {
    int status = to_number(object, value);
    Py_XDECREF(object);
    return status;
}

/* Converts the first items of a tuple. Returns -1 with an exception. */
static inline int to_numbers(PyObject *tuple, int count, uint64_t *values) {
    for (int i = 0; i < count; i++)
        if (to_number(PyTuple_GetItem(tuple, i), &values[i]) < 0) return -1;
    return 0;
}

static inline PyObject *tuple_of(int count, const uint64_t *values) {
    PyObject *tuple = PyTuple_New(count);
    for (int i = 0; tuple && i < count; i++) {
        PyObject *item = PyLong_FromUnsignedLong(values[i]);
        if (!item || PyTuple_SetItem(tuple, i, item) < 0) Py_CLEAR(tuple);
    }
    return tuple;
}

/* Returns a borrowed value, or NULL: with an exception, unless the key is merely absent. */
static inline PyObject *get_by_number(PyObject *dict, uint64_t number) {
    PyObject *key = PyLong_FromUnsignedLong(number);
    PyObject *value = key ? PyDict_GetItemWithError(dict, key) : NULL;
    Py_XDECREF(key);
    return value;
}

/* Sets an item to a new reference, which may be NULL, and gives that up. Returns -1 or 0. */
static inline int put_by_number(PyObject *dict, uint64_t number, PyObject *value) {
    PyObject *key = value ? PyLong_FromUnsignedLong(number) : NULL;
    int status = key ? PyDict_SetItem(dict, key, value) : -1;
    Py_XDECREF(key);
    Py_XDECREF(value);
    return status;
}

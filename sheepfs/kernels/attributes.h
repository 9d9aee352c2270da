/* Reading and changing the attributes of Python's records.
 *
 * Once an exception is set, these functions do nothing, and return None or 0. So a caller may make
 * many steps, and has to check `is_sound` only before an effect that leaves the process.
 */

static inline int is_sound(void) { return !PyErr_Occurred(); }

/* Returns a borrowed value, so the attribute must be stored in its object: not a property. */
static inline PyObject *attribute(PyObject *object, PyObject *name) {
    PyObject *value = is_sound() ? PyObject_GetAttr(object, name) : NULL;
    if (value && Py_REFCNT(value) == 1) PyErr_Format(PyExc_TypeError, "%U is not stored", name);
    Py_XDECREF(value);
    return is_sound() ? value : Py_None;
}

/* A negative number wraps. */
static inline uint64_t number_attribute(PyObject *object, PyObject *name) {
    PyObject *value = attribute(object, name);
    uint64_t number = is_sound() ? PyLong_AsUnsignedLongMask(value) : 0;
    return is_sound() ? number : 0;
}

static inline void set_attribute(PyObject *object, PyObject *name, PyObject *value) {
    if (is_sound()) PyObject_SetAttr(object, name, value);
}

static inline void set_number_attribute(PyObject *object, PyObject *name, uint64_t number) {
    PyObject *value = PyLong_FromUnsignedLong(number);
    set_attribute(object, name, value);
    Py_XDECREF(value);
}

static inline size_t length_of(PyObject *container) {
    Py_ssize_t length = is_sound() ? PyObject_Size(container) : 0;
    return length < 0 ? 0 : (size_t)length;
}

static inline int has_item(PyObject *container, PyObject *item) {
    return is_sound() && PySequence_Contains(container, item) == 1;
}

/* Returns a borrowed value, or NULL. */
static inline PyObject *item_of(PyObject *dict, PyObject *key) {
    return is_sound() ? PyDict_GetItemWithError(dict, key) : NULL;
}

static inline void set_item(PyObject *dict, PyObject *key, PyObject *value) {
    if (is_sound()) PyDict_SetItem(dict, key, value);
}

static inline void delete_item(PyObject *dict, PyObject *key) {
    if (is_sound()) PyDict_DelItem(dict, key);
}

/* Calls a method with one argument, or with none if that is NULL, and drops the result. */
static inline void call_method(PyObject *object, PyObject *name, PyObject *argument) {
    if (is_sound()) Py_DecRef(PyObject_CallMethodObjArgs(object, name, argument, NULL));
}

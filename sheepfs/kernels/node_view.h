/* Shows the commit lane's writes to the mounts on a node's host. This is `View.follow` of
 * storaged/store/segments/view.py, for rows that make no page. Include lane.h first. */

/* As in sheepfs/core/segment_view.py. OLDEST and TABLE count words, and the others bytes. */
enum { VIEW_BYTES = 56 << 20, BUSY_MARKS = 4096, BUSY_SIZE = 1 << 18, WAYS = 4 };
enum { OLDEST = 2, TABLE = 1 << 17, BUCKETS = 100003, SHELF_START = 8 << 20, SHELF_SIZE = 32 << 20 };
/* As in storaged/store/segments/: keys.py and record.py. */
enum { KEY = 25, RECORD_HEAD = 29, HEAD_LENGTHS = 24 };

/* The twin's `ViewLease`. */
typedef struct {
    PyObject *follow; /* NULL unless mounts rely on the view. */
    Py_buffer memory, head;
} View;

static int borrow_view(View *view, PyObject *lease) {
    if (lease == Py_None) return 1;
    if (!PyArg_ParseTuple(lease, "Ow*w*", &view->follow, &view->memory, &view->head)) return -1;
    if (view->memory.len == VIEW_BYTES && view->head.len == sizeof(uint64_t)) return 1;
    return succeeded(PyErr_Format(PyExc_ValueError, "invalid view"));
}

/* Sets a word after all earlier stores, and before all later ones. Readers rely on that order. */
static void publish(volatile uint64_t *word, uint64_t value) {
    __atomic_thread_fence(__ATOMIC_RELEASE);
    *word = value;
    __atomic_thread_fence(__ATOMIC_RELEASE);
}

/* Gives an object's slots a new position, if the view has that object. */
static void show_slots(const View *view, uint64_t oid, const char *slots, size_t size) {
    uint64_t *words = view->memory.buf, *keys = words + TABLE + oid % BUCKETS * 2 * WAYS, *head = view->head.buf;
    int way = 0;
    while (way < WAYS && keys[way] != oid) way++;
    if (way == WAYS || keys[WAYS + way] < words[OLDEST]) return;
    uint64_t label[] = {oid, size}, length = sizeof label + size, position = *head;
    if (position % SHELF_SIZE + length > SHELF_SIZE) position += SHELF_SIZE - position % SHELF_SIZE;
    *head = position + length;
    publish(&words[OLDEST], Py_MAX(words[OLDEST], *head - SHELF_SIZE));
    char *entry = (char *)words + SHELF_START + position % SHELF_SIZE;
    memcpy(mempcpy(entry, label, sizeof label), slots, size);
    publish(&keys[WAYS + way], position);
}

/* `puts` has the keys of objects, and the records that `block_writes.store` has made. */
static int show_writes(const View *view, PyObject *puts, PyObject *pages, PyObject *logged) {
    if (!view->follow) return 1;
    if (PyDict_Size(pages)) return succeeded(PyObject_CallFunctionObjArgs(view->follow, puts, pages, logged, NULL));
    PyObject *key, *value;
    for (Py_ssize_t at = 0; PyDict_Next(logged, &at, &key, NULL);)
        ((char *)view->memory.buf)[BUSY_MARKS + PyLong_AsUnsignedLong(key) % BUSY_SIZE] = 1;
    for (Py_ssize_t at = 0; PyDict_Next(puts, &at, &key, &value);) {
        /* The head ends with the lengths of the four strings that lie between it and the slots. */
        const char *record = PyBytes_AsString(value), *lengths = record + HEAD_LENGTHS;
        size_t start = RECORD_HEAD + load_number(lengths, 1) + load_number(lengths + 1, 1) +
                       load_number(lengths + 2, 2) + load_number(lengths + 4, 1);
        uint64_t oid = __builtin_bswap64(load_number(PyBytes_AsString(key) + KEY - 8, 8));
        show_slots(view, oid, record + start, (size_t)PyBytes_Size(value) - start);
    }
    return PyErr_Occurred() ? -1 : 1;
}

/* Finds the blocks of a READS request in a node's files. See the twin, block_places.py.
 *
 * Always holds: records and pages may hold anything, so each length is checked before its use.
 * A lookup that fails finds nothing, and `find_places` then asks whether there is an exception.
 */
#define PY_SSIZE_T_CLEAN
#include "integers.h"

enum { BLOCK = 4096, BLOCKS = 1024, MAX_READS = 64, READS_ROW = 16, ROW_OFFSET = 12 };
/* As in storaged/store/segments/: keys.py, tree.py and record.py. */
enum { KEY = 25, LENGTH = 4, HEAD = 29, HEAD_LENGTHS = 24, SLOT = 24, PLACED = 26, PAGE_SLOTS = 170 };

typedef enum { INNER, LEAF, SLOTS, KINDS } Kind;
typedef struct {
    uint64_t address, checksum;
} Slot;
/* A row of block_reads.c. */
typedef struct {
    int32_t fd;
    uint32_t offset;
    uint64_t checksum;
} Place;
typedef struct {
    const char *at;
    size_t size;
} Bytes;
typedef struct {
    PyObject *serving, *pages, *load, *decoders[KINDS], *unwritten, *segments, *changes, *frozen;
    uint64_t span, root[3];
} Store;
/* What the previous row has found. The rows of a larger read share their record and their page. */
typedef struct {
    Bytes record;
    PyObject *holder; /* Keeps the record's bytes alive. */
    Slot named;
    PyObject *page;
} Found;

static const Slot NOTHING;
static const Place SKIPPED = {.fd = -1};

static Slot slot_at(const char *at) { return (Slot){load_number(at, 8), load_number(at + 8, 8)}; }

static Bytes bytes_of(PyObject *object) {
    if (!object || !PyBytes_Check(object)) return (Bytes){"", 0};
    return (Bytes){PyBytes_AsString(object), (size_t)PyBytes_Size(object)};
}

/* Returns a new reference, because loading another page may evict this one. */
static PyObject *get_page(const Store *store, Slot named, Kind kind) {
    PyObject *key = named.address ? tuple_of(2, (uint64_t[]){named.address, named.checksum}) : NULL;
    if (!key) return NULL;
    PyObject *page = Py_XNewRef(PyDict_GetItemWithError(store->pages, key));
    if (!page && !PyErr_Occurred())
        page = PyObject_CallFunctionObjArgs(store->load, store->decoders[kind], key, NULL);
    Py_DECREF(key);
    return page;
}

/* Returns the child of an inner node below which a key belongs. */
static Slot child_of(PyObject *node, const char *key) {
    if (!node || !PyTuple_Check(node) || PyTuple_Size(node) != 2) return NOTHING;
    PyObject *keys = PyTuple_GetItem(node, 0);
    Py_ssize_t low = 1, high = PyList_Size(keys);
    while (low < high) {
        Py_ssize_t middle = (low + high) / 2;
        Bytes other = bytes_of(PyList_GetItem(keys, middle));
        if (other.size != KEY) return NOTHING;
        if (memcmp(key, other.at, KEY) < 0) high = middle;
        else low = middle + 1;
    }
    Bytes child = bytes_of(PyList_GetItem(PyTuple_GetItem(node, 1), low - 1));
    return child.size == sizeof(Slot) ? slot_at(child.at) : NOTHING;
}

static Bytes value_in(Bytes leaf, const char *key) {
    size_t count = leaf.size < LENGTH ? 0 : load_number(leaf.at, LENGTH) / 2;
    size_t lengths = LENGTH * (1 + count), keys = lengths + LENGTH * count, end = keys + KEY * count;
    for (size_t i = 0; i < count && end <= leaf.size; i++) {
        size_t size = load_number(leaf.at + lengths + LENGTH * i, LENGTH);
        end += size;
        if (end <= leaf.size && !memcmp(leaf.at + keys + KEY * i, key, KEY))
            return (Bytes){leaf.at + end - size, size};
    }
    return bytes_of(NULL);
}

static Bytes page_of_slots(const Store *store, Found *found, Slot named) {
    if (memcmp(&named, &found->named, sizeof named)) {
        Py_XDECREF(found->page);
        found->page = get_page(store, named, SLOTS);
        found->named = named;
    }
    return bytes_of(found->page);
}

static Slot slot_in(const Store *store, Found *found, size_t block) {
    Bytes record = found->record;
    if (record.size < HEAD) return NOTHING;
    /* The head ends with the lengths of the four strings that lie between it and the slots. */
    const char *lengths = record.at + HEAD_LENGTHS, *named = NULL;
    size_t at = HEAD + load_number(lengths, 1) + load_number(lengths + 1, 1) +
                load_number(lengths + 2, 2) + load_number(lengths + 4, 1);
    if (at > record.size || (record.size - at) % PLACED) return NOTHING;
    for (; at < record.size; at += PLACED) {
        size_t position = load_number(record.at + at, 2);
        if (position == block) return slot_at(record.at + at + 2);
        if (!named && position == BLOCKS + block / PAGE_SLOTS) named = record.at + at + 2;
    }
    if (!named) return NOTHING;
    Bytes slots = page_of_slots(store, found, slot_at(named));
    at = block % PAGE_SLOTS * SLOT;
    return at + SLOT <= slots.size ? slot_at(slots.at + at) : NOTHING;
}

/* Returns an object's record. `holder` gets a new reference to what contains it. */
static Bytes look_up(const Store *store, uint64_t oid, PyObject **holder) {
    char key[KEY] = {0};
    store_number(key + KEY - 8, 8, __builtin_bswap64(oid));
    PyObject *name = PyBytes_FromStringAndSize(key, KEY);
    if (!name) return bytes_of(NULL);
    PyObject *changed = PyDict_GetItemWithError(store->changes, name);
    if (!changed && !PyErr_Occurred()) changed = PyDict_GetItemWithError(store->frozen, name);
    Py_DECREF(name);
    if (changed || PyErr_Occurred()) return bytes_of(*holder = Py_XNewRef(changed));
    Slot named = {store->root[0], store->root[1]};
    for (uint64_t level = store->root[2]; level && named.address; level--) {
        PyObject *node = get_page(store, named, INNER);
        named = child_of(node, key);
        Py_XDECREF(node);
    }
    *holder = PyErr_Occurred() ? NULL : get_page(store, named, LEAF);
    return value_in(bytes_of(*holder), key);
}

/* The record stays empty unless the row's group is served. */
static void find_record(const Store *store, const char *row, Found *found) {
    PyObject *group = tuple_of(2, (uint64_t[]){load_number(row + 8, 1), load_number(row + 10, 2)});
    int is_served = group && PySequence_Contains(store->serving, group) == 1;
    Py_XDECREF(group);
    Py_CLEAR(found->holder);
    found->record = is_served ? look_up(store, load_number(row, 8), &found->holder) : bytes_of(NULL);
}

static Place place_of(const Store *store, const char *row, Found *found) {
    uint64_t offset = load_number(row + ROW_OFFSET, 4), fd;
    if (offset % BLOCK || offset / BLOCK >= BLOCKS) return SKIPPED;
    Slot slot = slot_in(store, found, offset / BLOCK);
    if (!slot.address || !slot.checksum) return SKIPPED;
    if (get_by_number(store->unwritten, slot.address) || PyErr_Occurred()) return SKIPPED;
    PyObject *copies = get_by_number(store->segments, slot.address / store->span);
    if (!copies || to_number(PyList_GetItem(copies, 0), &fd) < 0) return SKIPPED;
    return (Place){(int32_t)fd, (uint32_t)(slot.address % store->span * BLOCK), slot.checksum};
}

static PyObject *find_places(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given, *root;
    Store store;
    if (!PyArg_ParseTuple(args, "O(OO(OOO)OOk)OOOS:find_places", &store.serving, &store.pages,
                          &store.load, &store.decoders[INNER], &store.decoders[LEAF],
                          &store.decoders[SLOTS], &store.unwritten, &store.segments, &store.span,
                          &store.changes, &store.frozen, &root, &given) ||
        to_numbers(root, 3, store.root) < 0)
        return NULL;
    Bytes rows = bytes_of(given);
    size_t count = rows.size / READS_ROW;
    if (rows.size % READS_ROW || count > MAX_READS || !store.span)
        return PyErr_Format(PyExc_ValueError, "not the rows of a request");
    Place places[MAX_READS];
    uint64_t skipped = 0;
    Found found = {0};
    for (size_t i = 0; i < count; i++) {
        const char *row = rows.at + i * READS_ROW;
        if (!i || memcmp(row, row - READS_ROW, ROW_OFFSET)) find_record(&store, row, &found);
        places[i] = place_of(&store, row, &found);
        if (places[i].fd >= 0) continue;
        if (PyErr_Occurred()) break;
        skipped |= UINT64_C(1) << i;
    }
    Py_XDECREF(found.holder);
    Py_XDECREF(found.page);
    if (PyErr_Occurred()) return NULL;
    return Py_BuildValue("y#k", (char *)places, (Py_ssize_t)(count * sizeof *places), skipped);
}

static PyMethodDef methods[] = {
    {"find_places", find_places, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT, .m_name = "_block_places", .m_size = -1, .m_methods = methods,
};

PyMODINIT_FUNC PyInit__block_places(void) { return PyModule_Create(&module); }

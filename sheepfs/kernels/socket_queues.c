/* Threads that send or receive for many sockets, without the GIL. See the twin, socket_queues.py.
 *
 * A thread never asks for the GIL while it holds a mutex, so a mutex may be taken with the GIL.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

enum { MOST_PARTS = 64, NO_FAILURE = -1, MOST_LOW_WATER = 512 << 10 };

typedef struct Part {
    struct Part *next;
    PyObject *deferred; /* NULL if the part is `data`. */
    Py_buffer data;
    size_t size, moved;
} Part;
typedef struct {
    Part *first, *last;
    size_t size;
} Chain;

typedef struct Queue Queue;
typedef struct {
    PyObject_HEAD
    int epoll, receives;
    pthread_mutex_t lock; /* Guards `queues`, and the parts and the state of every queue. */
    Queue **queues;       /* The open ones, by descriptor. Each holds a reference to itself. */
    size_t capacity;
} Pool;
struct Queue {
    PyObject_HEAD
    Pool *pool;
    PyObject *on_failure;
    int fd;
    enum { IDLE, WAITING, SERVED, FAILED } state;
    Chain parts;   /* Its `size` counts only the bytes that have yet to move. */
    Part *current; /* The parts before it are done, and wait for the GIL to be released. */
    pthread_mutex_t socket_lock; /* Held while a thread sends or receives. */
    int is_closed;               /* Set with both locks and the GIL, so each allows reading it. */
};

static PyObject *queue_type;

/* -- parts, with the GIL ---------------------------------------------------------------------- */

static void release_parts(Part *part, const Part *end) {
    while (part != end) {
        Part *next = part->next;
        Py_XDECREF(part->deferred);
        PyBuffer_Release(&part->data);
        PyMem_Free(part);
        part = next;
    }
}

/* Returns -1 with an exception, as does `make_chain`. */
static int add_part(Chain *chain, PyObject *item, int is_written) {
    Part *part = PyMem_Calloc(1, sizeof *part);
    if (!part) {
        PyErr_NoMemory();
        return -1;
    }
    *(chain->last ? &chain->last->next : &chain->first) = part;
    chain->last = part;
    Py_ssize_t size = -1;
    if (PyCallable_Check(item)) size = PyObject_Length(part->deferred = Py_NewRef(item));
    else if (PyObject_GetBuffer(item, &part->data, is_written ? PyBUF_WRITABLE : PyBUF_SIMPLE) == 0)
        size = part->data.len;
    if (size < 0) return -1;
    chain->size += part->size = (size_t)size;
    return 0;
}

static int make_chain(Chain *chain, PyObject *tuple, int is_written) {
    *chain = (Chain){0};
    Py_ssize_t count = PyTuple_Size(tuple);
    for (Py_ssize_t i = 0; i < count; i++)
        if (add_part(chain, PyTuple_GetItem(tuple, i), is_written) < 0) {
            release_parts(chain->first, NULL);
            return -1;
        }
    return count < 0 ? -1 : 0;
}

/* Lets go of a closed queue that no thread serves. */
static void retire(Queue *queue) {
    Part *first = queue->parts.first;
    queue->parts = (Chain){0};
    queue->current = NULL;
    release_parts(first, NULL);
    Py_CLEAR(queue->on_failure);
    Py_DECREF(queue);
}

/* -- the threads ------------------------------------------------------------------------------ */

/* Has one thread woken when the socket is ready. The caller has set the state to WAITING. */
static void wait_for_socket(const Queue *queue) {
    uint32_t ready = queue->pool->receives ? EPOLLIN : EPOLLOUT;
    struct epoll_event event = {ready | EPOLLONESHOT, {.fd = queue->fd}};
    /* It cannot fail: the socket is registered, and a change allocates nothing. */
    epoll_ctl(queue->pool->epoll, EPOLL_CTL_MOD, queue->fd, &event);
}

/* Lets a receiving socket count as ready only once it has so many bytes. Otherwise each packet of a
 * large frame would wake a thread. Called with the pool's lock. */
static void set_low_water(const Queue *queue, size_t size) {
    if (!queue->pool->receives || queue->is_closed) return;
    int mark = (int)Py_MAX(1, Py_MIN(size, (size_t)MOST_LOW_WATER));
    setsockopt(queue->fd, SOL_SOCKET, SO_RCVLOWAT, &mark, sizeof mark);
}

/* `resolve` and `move_bytes` are entered and left with the pool's lock, and give it up meanwhile.
 * They return NO_FAILURE, or the argument for `on_failure`. */

/* Calls the current part, and puts its results in its place. */
static int resolve(Queue *queue, PyThreadState *thread) {
    Part *part = queue->current;
    Chain made;
    pthread_mutex_unlock(&queue->pool->lock);
    PyEval_RestoreThread(thread);
    PyObject *results = PyObject_CallNoArgs(part->deferred);
    int has_failed = !results || make_chain(&made, results, queue->pool->receives) < 0;
    if (has_failed) PyErr_WriteUnraisable(part->deferred);
    Py_XDECREF(results);
    Py_CLEAR(part->deferred);
    PyEval_SaveThread();
    pthread_mutex_lock(&queue->pool->lock);
    if (has_failed) return EIO;
    if (made.first) {
        made.last->next = part->next;
        part->next = made.first;
        if (queue->parts.last == part) queue->parts.last = made.last;
    }
    queue->parts.size += made.size - part->size;
    queue->current = part->next;
    return NO_FAILURE;
}

static void advance(Queue *queue, size_t moved) {
    queue->parts.size -= moved;
    for (Part *part; (part = queue->current) && !part->deferred; queue->current = part->next) {
        size_t step = Py_MIN(moved, part->size - part->moved);
        moved -= step;
        if ((part->moved += step) < part->size) break;
    }
}

/* Makes one system call, which does not wait. */
static int move_bytes(Queue *queue) {
    struct iovec vector[MOST_PARTS];
    struct msghdr message = {.msg_iov = vector};
    for (Part *part = queue->current; part && !part->deferred; part = part->next) {
        if (message.msg_iovlen == MOST_PARTS) break;
        if (part->size)
            vector[message.msg_iovlen++] =
                (struct iovec){(char *)part->data.buf + part->moved, part->size - part->moved};
    }
    pthread_mutex_unlock(&queue->pool->lock);
    pthread_mutex_lock(&queue->socket_lock);
    ssize_t moved = 0;
    int failure = NO_FAILURE;
    if (message.msg_iovlen && !queue->is_closed) {
        moved = queue->pool->receives ? recvmsg(queue->fd, &message, MSG_DONTWAIT)
                                      : sendmsg(queue->fd, &message, MSG_DONTWAIT | MSG_NOSIGNAL);
        if (!moved) failure = 0;
        if (moved < 0 && errno != EAGAIN && errno != EINTR) failure = errno;
    }
    pthread_mutex_unlock(&queue->socket_lock);
    pthread_mutex_lock(&queue->pool->lock);
    if (moved >= 0) advance(queue, (size_t)moved);
    set_low_water(queue, queue->parts.size); /* So the event loop gets the socket back without a mark. */
    return failure;
}

/* One turn of a queue: one system call, and the deferred parts that are due around it. */
static int take_turn(Queue *queue, PyThreadState *thread) {
    int failure = NO_FAILURE, has_moved = 0;
    while (failure == NO_FAILURE && queue->current && !queue->is_closed) {
        /* A part without bytes must not wait for the socket, which may never be ready again. */
        if (has_moved && queue->current->size) break;
        if (queue->current->deferred) {
            failure = resolve(queue, thread);
        } else {
            failure = move_bytes(queue);
            has_moved = 1;
        }
    }
    return failure;
}

static void report(Queue *queue, int failure, PyThreadState *thread) {
    PyEval_RestoreThread(thread);
    PyObject *result = PyObject_CallFunction(queue->on_failure, "i", failure);
    if (!result) PyErr_WriteUnraisable(queue->on_failure);
    Py_XDECREF(result);
    PyEval_SaveThread();
}

static void serve(Pool *pool, int fd, PyThreadState *thread) {
    pthread_mutex_lock(&pool->lock);
    /* The event may be of an earlier socket with this number. A turn too many does no harm. */
    Queue *queue = pool->queues[fd];
    if (!queue || queue->state != WAITING) {
        pthread_mutex_unlock(&pool->lock);
        return;
    }
    queue->state = SERVED;
    int failure = take_turn(queue, thread);
    if (failure != NO_FAILURE && !queue->is_closed) {
        pthread_mutex_unlock(&pool->lock);
        report(queue, failure, thread);
        pthread_mutex_lock(&pool->lock);
    }
    int is_closed = queue->is_closed;
    queue->state = failure != NO_FAILURE ? FAILED : queue->current ? WAITING : IDLE;
    if (queue->state == WAITING && !is_closed) wait_for_socket(queue);
    pthread_mutex_unlock(&pool->lock);
    if (is_closed) {
        PyEval_RestoreThread(thread);
        retire(queue);
        PyEval_SaveThread();
    }
}

static PyObject *pool_work(Pool *pool, PyObject *unused) {
    PyThreadState *thread = PyEval_SaveThread();
    struct epoll_event event;
    for (int count; (count = epoll_wait(pool->epoll, &event, 1, -1)) >= 0 || errno == EINTR;)
        if (count > 0) serve(pool, event.data.fd, thread);
    PyEval_RestoreThread(thread);
    return PyErr_SetFromErrno(PyExc_OSError);
}

/* -- Queue ------------------------------------------------------------------------------------ */

static PyObject *collect(Queue *queue) {
    if (queue->is_closed) return PyLong_FromLong(0);
    pthread_mutex_lock(&queue->pool->lock);
    Part *done = queue->parts.first, *end = queue->current;
    if (!(queue->parts.first = end)) queue->parts.last = NULL;
    size_t left = queue->parts.size;
    pthread_mutex_unlock(&queue->pool->lock);
    release_parts(done, end);
    return PyLong_FromSize_t(left);
}

static PyObject *queue_collect(Queue *queue, PyObject *unused) {
    pthread_mutex_lock(&queue->pool->lock);
    /* Have a thread take what has arrived, so that the next call shows a slow peer's progress. */
    if (queue->parts.size) set_low_water(queue, 1);
    pthread_mutex_unlock(&queue->pool->lock);
    return collect(queue);
}

static PyObject *queue_put(Queue *queue, PyObject *parts) {
    Chain added;
    if (queue->is_closed || !PyTuple_Size(parts)) return collect(queue);
    if (make_chain(&added, parts, queue->pool->receives) < 0) return NULL;
    pthread_mutex_lock(&queue->pool->lock);
    *(queue->parts.last ? &queue->parts.last->next : &queue->parts.first) = added.first;
    queue->parts.last = added.last;
    queue->parts.size += added.size;
    if (!queue->current) queue->current = added.first;
    set_low_water(queue, queue->parts.size);
    int was_idle = queue->state == IDLE;
    if (was_idle) queue->state = WAITING;
    pthread_mutex_unlock(&queue->pool->lock);
    if (was_idle) wait_for_socket(queue); /* Outside the lock, which the woken thread needs. */
    return collect(queue);
}

static PyObject *queue_close(Queue *queue, PyObject *unused) {
    if (queue->is_closed) Py_RETURN_NONE;
    Pool *pool = queue->pool;
    pthread_mutex_lock(&queue->socket_lock);
    pthread_mutex_lock(&pool->lock);
    queue->is_closed = 1;
    pool->queues[queue->fd] = NULL;
    int is_served = queue->state == SERVED;
    pthread_mutex_unlock(&pool->lock);
    pthread_mutex_unlock(&queue->socket_lock);
    epoll_ctl(pool->epoll, EPOLL_CTL_DEL, queue->fd, NULL);
    if (!is_served) retire(queue);
    Py_RETURN_NONE;
}

static void free_object(PyObject *object) {
    PyTypeObject *type = Py_TYPE(object);
    PyObject_Free(object);
    Py_DECREF(type);
}

static void queue_dealloc(Queue *queue) {
    pthread_mutex_destroy(&queue->socket_lock);
    Py_XDECREF(queue->on_failure);
    Py_DECREF(queue->pool);
    free_object((PyObject *)queue);
}

/* -- Pool ------------------------------------------------------------------------------------- */

/* With the pool's lock. Returns an errno, or 0. */
static int enter(Pool *pool, Queue *queue) {
    if (queue->fd < 0) return EBADF;
    size_t fd = (size_t)queue->fd, capacity = 2 * fd + 1;
    if (fd >= pool->capacity) {
        Queue **grown = realloc(pool->queues, capacity * sizeof *grown);
        if (!grown) return ENOMEM;
        memset(grown + pool->capacity, 0, (capacity - pool->capacity) * sizeof *grown);
        pool->queues = grown;
        pool->capacity = capacity;
    }
    if (pool->queues[fd]) return EEXIST;
    struct epoll_event event = {EPOLLONESHOT, {.fd = queue->fd}};
    if (epoll_ctl(pool->epoll, EPOLL_CTL_ADD, queue->fd, &event) < 0) return errno;
    pool->queues[fd] = queue;
    return 0;
}

static PyObject *pool_open(Pool *pool, PyObject *args) {
    PyObject *on_failure;
    int fd;
    if (!PyArg_ParseTuple(args, "iO:open", &fd, &on_failure)) return NULL;
    Queue *queue = (Queue *)PyType_GenericAlloc((PyTypeObject *)queue_type, 0);
    if (!queue) return NULL;
    queue->pool = (Pool *)Py_NewRef((PyObject *)pool);
    queue->on_failure = Py_NewRef(on_failure);
    queue->fd = fd;
    pthread_mutex_init(&queue->socket_lock, NULL);
    pthread_mutex_lock(&pool->lock);
    int error = enter(pool, queue);
    pthread_mutex_unlock(&pool->lock);
    if (!error) return Py_NewRef((PyObject *)queue);
    Py_DECREF(queue);
    errno = error;
    return PyErr_SetFromErrno(PyExc_OSError);
}

static PyObject *pool_new(PyTypeObject *type, PyObject *args, PyObject *keywords) {
    int receives;
    if (!PyArg_ParseTuple(args, "p:Pool", &receives)) return NULL;
    Pool *pool = (Pool *)PyType_GenericAlloc(type, 0);
    if (!pool) return NULL;
    pool->receives = receives;
    pthread_mutex_init(&pool->lock, NULL);
    if ((pool->epoll = epoll_create1(EPOLL_CLOEXEC)) < 0) {
        PyErr_SetFromErrno(PyExc_OSError);
        Py_CLEAR(pool);
    }
    return (PyObject *)pool;
}

static void pool_dealloc(Pool *pool) {
    if (pool->epoll >= 0) close(pool->epoll);
    pthread_mutex_destroy(&pool->lock);
    free(pool->queues);
    free_object((PyObject *)pool);
}

#define SMALLEST_PAGE 4096

static PyObject *allocate(PyObject *module, PyObject *size) {
    Py_ssize_t size_bytes = PyLong_AsSsize_t(size);
    PyObject *buffer = PyErr_Occurred() ? NULL : PyByteArray_FromStringAndSize(NULL, size_bytes);
    if (!buffer || !size_bytes) return buffer;
    /* A write maps a page. The buffer need not begin at one, so its last byte may be in another. */
    volatile char *bytes = PyByteArray_AsString(buffer);
    for (Py_ssize_t at = 0; at < size_bytes; at += SMALLEST_PAGE) bytes[at] = 0;
    bytes[size_bytes - 1] = 0;
    return buffer;
}

static PyMethodDef queue_methods[] = {
    {"put", (PyCFunction)queue_put, METH_VARARGS, NULL},
    {"collect", (PyCFunction)queue_collect, METH_NOARGS, NULL},
    {"close", (PyCFunction)queue_close, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static PyType_Spec queue_spec = {
    "sheepfs.kernels._socket_queues.Queue", sizeof(Queue), 0, Py_TPFLAGS_DISALLOW_INSTANTIATION,
    (PyType_Slot[]){{Py_tp_dealloc, queue_dealloc}, {Py_tp_methods, queue_methods}, {0, NULL}},
};
static PyMethodDef pool_methods[] = {
    {"open", (PyCFunction)pool_open, METH_VARARGS, NULL},
    {"work", (PyCFunction)pool_work, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static PyType_Spec pool_spec = {
    "sheepfs.kernels._socket_queues.Pool", sizeof(Pool), 0, Py_TPFLAGS_DEFAULT,
    (PyType_Slot[]){
        {Py_tp_new, pool_new}, {Py_tp_dealloc, pool_dealloc}, {Py_tp_methods, pool_methods}, {0, NULL}},
};
static PyMethodDef methods[] = {{"allocate", allocate, METH_O, NULL}, {NULL, NULL, 0, NULL}};
static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT, .m_name = "_socket_queues", .m_size = -1, .m_methods = methods,
};

PyMODINIT_FUNC PyInit__socket_queues(void) {
    if (!(queue_type = PyType_FromSpec(&queue_spec))) return NULL;
    PyObject *pool_type = PyType_FromSpec(&pool_spec);
    PyObject *module = pool_type ? PyModule_Create(&definition) : NULL;
    if (module && PyModule_AddObjectRef(module, "Pool", pool_type) < 0) Py_CLEAR(module);
    Py_XDECREF(pool_type);
    return module;
}

/*
 * C version of write_each(); writes.py documents the contract. Each system call evicts the
 * interpreter from the CPU caches, so looping in C saves about 10% of the CPU time per delivery.
 *
 * Only the stable ABI is used: one binary serves every CPython from 3.15 on.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <errno.h>
#include <sys/socket.h>

static PyObject *write_each(PyObject *module, PyObject *args)
{
	Py_buffer fds, data;
	Py_ssize_t at, stop, written = 0;
	ssize_t sent;

	(void)module;
	if (!PyArg_ParseTuple(args, "y*nny*", &fds, &at, &stop, &data))
		return NULL;
	if (at < 0 || stop < at || stop > fds.len / (Py_ssize_t)sizeof(int)) {
		PyErr_Format(PyExc_IndexError, "from %zd to %zd there are no descriptors", at, stop);
		PyBuffer_Release(&fds);
		PyBuffer_Release(&data);
		return NULL;
	}
	/*
	 * Keep the GIL: nothing here blocks, and reacquiring it would take 5 ms per write while
	 * another thread is busy.
	 */
	for (sent = data.len; at < stop; at++) {
		int fd = ((const int *)fds.buf)[at];

		if (fd < 0)
			continue;
		sent = send(fd, data.buf, (size_t)data.len, MSG_DONTWAIT | MSG_NOSIGNAL);
		if (sent != data.len)
			break;
		written++;
	}
	if (at == stop)
		sent = data.len;
	else if (sent < 0)
		sent = errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR ? 0 : -1;
	PyBuffer_Release(&fds);
	PyBuffer_Release(&data);
	return Py_BuildValue("nnn", at, (Py_ssize_t)sent, written);
}

static PyMethodDef functions[] = {
	{"write_each", write_each, METH_VARARGS, NULL},
	{NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
	PyModuleDef_HEAD_INIT, "_writes", NULL, 0, functions, NULL, NULL, NULL, NULL,
};

PyMODINIT_FUNC PyInit__writes(void)
{
	return PyModuleDef_Init(&definition);
}

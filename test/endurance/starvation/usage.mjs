/** Loaded into a process under test. When it is asked, it collects the garbage and reports what the process holds. */
process.on('message', (message) => {
  if (message.kind !== 'usage') return;
  globalThis.gc();
  // Weak references and their callbacks need a turn of the event loop.
  setTimeout(() => {
    globalThis.gc();
    const { heapUsed, external } = process.memoryUsage();
    const resources = process.getActiveResourcesInfo();
    const count = (name) => resources.filter((one) => one === name).length;
    process.send({
      kind: 'usage',
      bytes: heapUsed + external,
      sockets: count('TCPSocketWrap'),
      timers: count('Timeout'),
    });
  }, 10);
});

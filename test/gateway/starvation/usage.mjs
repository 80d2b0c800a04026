/** Loaded into a process under test. On request, runs the garbage collector and reports the resources in use. */
import { getHeapSpaceStatistics } from 'node:v8';

process.on('message', (message) => {
  if (message.kind !== 'usage') return;
  globalThis.gc();
  // Weak references and their callbacks need a turn of the event loop.
  setTimeout(() => {
    globalThis.gc();
    // Leave out the heap spaces for compiled code, which grow whenever a code path runs for the first time.
    const data = getHeapSpaceStatistics().filter(({ space_name: name }) => !/code|trusted/.test(name));
    const resources = process.getActiveResourcesInfo();
    const count = (name) => resources.filter((resource) => resource === name).length;
    process.send({
      kind: 'usage',
      heapBytes: data.reduce((sum, space) => sum + space.space_used_size, 0),
      bufferBytes: process.memoryUsage().external,
      residentBytes: process.memoryUsage().rss,
      sockets: count('TCPSocketWrap'),
      timers: count('Timeout'),
    });
  }, 10);
});

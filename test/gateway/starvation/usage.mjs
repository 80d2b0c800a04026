/** Loaded into a process under test. When it is asked, it collects the garbage and reports what the process holds. */
import { getHeapSpaceStatistics } from 'node:v8';

process.on('message', (message) => {
  if (message.kind !== 'usage') return;
  globalThis.gc();
  // Weak references and their callbacks need a turn of the event loop.
  setTimeout(() => {
    globalThis.gc();
    // Without compiled code, which grows with each path that runs for the first time.
    const data = getHeapSpaceStatistics().filter(({ space_name: name }) => !/code|trusted/.test(name));
    const resources = process.getActiveResourcesInfo();
    const count = (name) => resources.filter((one) => one === name).length;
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

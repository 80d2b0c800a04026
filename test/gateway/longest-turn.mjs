/** Loaded into a process under test. Reports the longest processor time between two timer ticks of its event loop. */
const usedMs = () => {
  const { user, system } = process.threadCpuUsage();
  return (user + system) / 1000;
};

let lastMs = usedMs();
let longestMs = 0;
function note() {
  const nowMs = usedMs();
  longestMs = Math.max(longestMs, nowMs - lastMs);
  lastMs = nowMs;
}

setInterval(note, 2).unref();
process.on('message', ({ kind }) => {
  if (kind !== 'longest turn') return;
  note();
  process.send({ kind, longestMs });
  longestMs = 0;
});

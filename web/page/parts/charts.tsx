// What a VM or a host has used in the last hour, day, month or year.
import { signal } from '@preact/signals';
import { api, sentence } from '../api';
import { bytes, percent, time } from '../format';
import type { Period } from '../gen/agent_pb';
import type { Vm } from '../gen/vm_pb';
import { Waiting, useLoaded } from './load';

const SPANS = { Hour: 3600, Day: 86_400, Month: 30 * 86_400, Year: 365 * 86_400 };
const spanS = signal(SPANS.Hour);

interface Kind {
  title: string;
  lines: Record<string, (period: Period) => number | bigint>;
  isRate?: boolean;
  needsAgent?: boolean;
  /** For values that are neither rates nor shares. Such a chart is hidden while all are 0. */
  format?: (value: number) => string;
}

const KINDS: Kind[] = [
  { title: 'CPU', lines: { used: (it) => it.cpuPermille } },
  { title: 'Memory', lines: { used: (it) => it.memoryPermille } },
  { title: 'Disk', lines: { read: (it) => it.readBytesPerS, written: (it) => it.writtenBytesPerS }, isRate: true },
  {
    title: 'Network',
    lines: { in: (it) => it.receivedBytesPerS, out: (it) => it.sentBytesPerS },
    isRate: true,
    needsAgent: true,
  },
  { title: 'Fullest file system', lines: { used: (it) => it.diskPermille }, needsAgent: true },
  { title: 'Load', lines: { average: (it) => it.loadPercent }, format: (value) => (value / 100).toFixed(2) },
  { title: 'Temperature', lines: { CPU: (it) => it.temperatureC }, format: (value) => `${value} °C` },
];

/** Steps in a box of 1000 by 100, with gaps where nothing was measured. */
function path(periods: Period[], shownS: number, height: (period: Period) => number): string {
  const x = (ageS: number) => Math.max(0, 1000 - (1000 * ageS) / shownS).toFixed(1);
  const steps = periods.map((period, index) => {
    const [endS, beginS] = [Number(period.ageS), Number(period.ageS) + period.seconds];
    const follows = Number(periods[index - 1]?.ageS ?? Infinity) - beginS <= Math.max(30, period.seconds);
    return `${follows ? 'L' : 'M'}${x(beginS)} ${(99 - 98 * height(period)).toFixed(1)}H${x(endS)}`;
  });
  return steps.join('');
}

function Chart({ kind, periods, current }: { kind: Kind; periods: Period[]; current?: Period }) {
  const lines = Object.entries(kind.lines);
  // A short history gets the whole width.
  const shownS = Math.min(spanS.value, Math.max(60, ...periods.map(({ ageS, seconds }) => Number(ageS) + seconds)));
  const text = (value: number | bigint) =>
    kind.format?.(Number(value)) ?? (kind.isRate ? `${bytes(value)}/s` : percent(value));
  const peak = Math.max(0, ...lines.flatMap(([, value]) => periods.map((period) => Number(value(period)))));
  const top = kind.isRate ? 2 ** Math.ceil(Math.log2(Math.max(peak, 1024))) : kind.format ? Math.max(100, peak) : 1000;
  if (kind.format && peak === 0) return null;
  return (
    <figure class="chart card">
      <figcaption>
        <strong>{kind.title}</strong>
        {current &&
          lines.map(([name, value], index) => (
            <span class={`legend line${index}`}>
              {text(value(current))} {name}
            </span>
          ))}
      </figcaption>
      <small class="muted">{text(top)}</small>
      <svg
        viewBox="0 0 1000 100"
        preserveAspectRatio="none"
        role="img"
        aria-label={`${kind.title}: peak ${text(peak)}`}
      >
        <path class="grid" d="M0 1H1000M0 50H1000M0 99H1000" />
        {lines.map(([, value], index) => (
          <path class={`line${index}`} d={path(periods, shownS, (period) => Number(value(period)) / top)} />
        ))}
      </svg>
      <small class="axis muted">
        <span>{time(Date.now() - shownS * 1000)}</span>
        <span>now</span>
      </small>
    </figure>
  );
}

export function Charts({ vm, host }: { vm?: Vm; host?: string }) {
  const load = () =>
    vm ? api.vms.getVmTelemetry({ id: vm.id, fromHost: true }) : api.hosts.getHostTelemetry({ id: host });
  const loaded = useLoaded(load, [vm?.pid], 5000);
  const { history = [], current, latest } = loaded.data ?? {};
  // The history lacks the step that has not ended yet.
  const unfinished = current ? [{ ...current, seconds: Math.min(10, Number(history.at(-1)?.ageS ?? 10)) }] : [];
  const periods = [...history.filter(({ ageS }) => ageS < spanS.value), ...unfinished];
  return (
    <section aria-label="Charts">
      <div class="toolbar">
        <div class="switch" role="group" aria-label="Time range">
          {Object.entries(SPANS).map(([name, seconds]) => (
            <button aria-pressed={spanS.value === seconds} onClick={() => (spanS.value = seconds)}>
              {name}
            </button>
          ))}
        </div>
        {vm && loaded.data && (
          <span class="muted">
            {latest ? (
              'Reported by the guest.'
            ) : (
              <>
                Measured by the host. For guest metrics, run <code>plasmavmc guest ensure {vm.name}</code>
              </>
            )}
          </span>
        )}
      </div>
      <Waiting {...loaded} />
      {loaded.data?.historyError && <p class="banner warn">{sentence(loaded.data.historyError)}</p>}
      <div class="charts">
        {KINDS.filter((kind) => latest || !kind.needsAgent).map((kind) => (
          <Chart key={kind.title} kind={kind} periods={periods} current={current} />
        ))}
      </div>
    </section>
  );
}

// What a VM or a host has used in the last hour, day, month or year.
import { signal, useSignal } from '@preact/signals';
import { useEffect, useRef } from 'preact/hooks';
import Plot from 'uplot';
import { api } from '../api';
import { bytes, percent, time } from '../format';
import type { Period } from '../gen/agent_pb';
import { type Vm, Vm_State } from '../gen/vm_pb';
import { sentence } from '../words';
import { Waiting, useLoaded } from './load';
import { Switch } from './show';

const DAY_S = 86_400;
const SPANS = { Hour: 3600, Day: DAY_S, Week: 7 * DAY_S, Month: 30 * DAY_S, Year: 365 * DAY_S };
const HEIGHT_PX = 140;
const spanS = signal(SPANS.Hour);

interface Kind {
  title: string;
  lines: Record<string, (period: Period) => number | bigint>;
  format: (value: number) => string;
  /** The top of the axis for a peak. */
  top: (peak: number) => number;
  needsAgent?: boolean;
  /** It is hidden while all values are 0. */
  isOptional?: boolean;
}

const SHARE = { format: percent, top: () => 1000 };
const RATE = {
  format: (value: number) => `${bytes(value)}/s`,
  top: (peak: number) => 2 ** Math.ceil(Math.log2(Math.max(peak, 2048))),
};
const OTHER = { top: (peak: number) => Math.ceil(Math.max(1, peak) / 100) * 100, isOptional: true };

const KINDS: Kind[] = [
  { title: 'CPU', lines: { used: (it) => it.cpuPermille }, ...SHARE },
  { title: 'Memory', lines: { used: (it) => it.memoryPermille }, ...SHARE },
  { title: 'Disk', lines: { read: (it) => it.readBytesPerS, written: (it) => it.writtenBytesPerS }, ...RATE },
  {
    title: 'Network',
    lines: { in: (it) => it.receivedBytesPerS, out: (it) => it.sentBytesPerS },
    needsAgent: true,
    ...RATE,
  },
  { title: 'Fullest file system', lines: { used: (it) => it.diskPermille }, needsAgent: true, ...SHARE },
  { title: 'Load', lines: { average: (it) => it.loadPercent }, format: (value) => (value / 100).toFixed(2), ...OTHER },
  { title: 'Temperature', lines: { CPU: (it) => it.temperatureC }, format: (value) => `${value} °C`, ...OTHER },
];

interface Point {
  atS: number;
  /** None: nothing was measured here. */
  period?: Period;
}

function pointsOf(periods: Period[], nowS: number): Point[] {
  return periods.flatMap((period, index) => {
    const atS = nowS - Number(period.ageS);
    const gapS = Number(periods[index - 1]?.ageS ?? 0) - Number(period.ageS) - period.seconds;
    return [...(gapS > Math.max(30, period.seconds) ? [{ atS: atS - period.seconds }] : []), { atS, period }];
  });
}

function tickLabel(atS: number, stepS: number): string {
  const clock = { hour: '2-digit', minute: '2-digit', ...(stepS < 60 && { second: '2-digit' as const }) } as const;
  return new Date(atS * 1000).toLocaleString(undefined, stepS < DAY_S ? clock : { day: 'numeric', month: 'short' });
}

function createPlot(element: HTMLElement, kind: Kind, onPointer: (index?: number) => void): Plot {
  // A canvas does not know the variables of the style sheet.
  function color(name: string, percent = 100) {
    element.style.color = `color-mix(in srgb, var(--${name}) ${percent}%, transparent)`;
    return getComputedStyle(element).color;
  }
  const axis = { stroke: () => color('muted'), font: '11px system-ui', ticks: { show: false }, gap: 4 };
  const options: Plot.Options = {
    width: element.clientWidth,
    height: HEIGHT_PX,
    legend: { show: false },
    padding: [8, 26, 0, 0],
    cursor: { y: false, drag: { x: false }, points: { size: 7 } },
    scales: { y: { range: (_, __, peak) => [0, kind.top(peak ?? 0)] } },
    axes: [
      {
        ...axis,
        size: 22,
        space: 80,
        grid: { show: false },
        values: (_, ticks, __, ___, step) => ticks.map((at) => tickLabel(at, step)),
      },
      {
        ...axis,
        size: 64,
        grid: { stroke: () => color('line'), width: 1 },
        splits: (_, __, ___, top) => [0, top / 2, top],
        values: (_, ticks) => ticks.map(kind.format),
      },
    ],
    series: [
      {},
      ...Object.keys(kind.lines).map((_, index) => {
        const name = index ? 'good' : 'accent';
        return { stroke: () => color(name), fill: () => color(name, 12), width: 1.5, points: { show: false } };
      }),
    ],
    hooks: { setCursor: [({ cursor }) => onPointer(cursor.idx ?? undefined)] },
  };
  return new Plot(options, [[]], element);
}

function Chart({ kind, points, range }: { kind: Kind; points: Point[]; range: [number, number] }) {
  const [element, plot, pointer] = [useRef<HTMLDivElement>(null), useRef<Plot>(null), useSignal<number>()];
  const lines = Object.entries(kind.lines);
  useEffect(() => {
    const [target, dark] = [element.current as HTMLElement, matchMedia('(prefers-color-scheme: dark)')];
    const created = (plot.current = createPlot(target, kind, (index) => (pointer.value = index)));
    const resizes = new ResizeObserver(() => created.setSize({ width: target.clientWidth, height: HEIGHT_PX }));
    resizes.observe(target);
    dark.onchange = () => created.redraw(false);
    return () => {
      dark.onchange = null;
      resizes.disconnect();
      created.destroy();
    };
  }, []);
  useEffect(() => {
    const values = lines.map(([, value]) => points.map(({ period }) => (period ? Number(value(period)) : null)));
    plot.current?.setData([points.map(({ atS }) => atS), ...values], false);
    plot.current?.setScale('x', { min: range[0], max: range[1] });
  }, [points]);
  const { atS = 0, period } = points.at(pointer.value ?? -1) ?? {};
  return (
    <figure class="chart card">
      <figcaption>
        <strong>{kind.title}</strong>
        {pointer.value !== undefined && (
          <time class="muted" dateTime={new Date(atS * 1000).toISOString()}>
            {time(atS * 1000)}
          </time>
        )}
        {period &&
          lines.map(([name, value], index) => (
            <span class={`legend line${index}`}>
              {kind.format(Number(value(period)))} {name}
            </span>
          ))}
      </figcaption>
      <div ref={element} role="img" aria-label={`Chart: ${kind.title}`} style={{ height: `${HEIGHT_PX}px` }} />
    </figure>
  );
}

export function Charts({ vm, host }: { vm?: Vm; host?: string }) {
  const load = () =>
    vm ? api.vms.getVmTelemetry({ id: vm.id, fromHost: true }) : api.hosts.getHostTelemetry({ id: host });
  const loaded = useLoaded(load, [vm?.pid], 5000);
  const { history = [], current, latest } = loaded.data ?? {};
  // The history lacks the step that has not ended yet.
  const periods = [
    ...history.filter(({ ageS }) => ageS > 0 && ageS < spanS.value),
    ...(current ? [{ ...current, ageS: 0n }] : []),
  ];
  const nowS = Date.now() / 1000;
  const points = pointsOf(periods, nowS);
  // In the first hour, what there is gets the whole width.
  const shownS = spanS.value === SPANS.Hour ? Math.max(60, Number(periods[0]?.ageS ?? 0)) : spanS.value;
  const hasValues = ({ lines }: Kind) => Object.values(lines).some((value) => periods.some((period) => value(period)));
  return (
    <section aria-label="Charts">
      <div class="toolbar">
        <Switch label="Time range" options={SPANS} chosen={spanS} />
        {vm && loaded.data && (
          <span class="muted">
            {latest ? (
              'Reported by the guest.'
            ) : (
              <>
                Measured by the host, which counts the guest’s cache as used.{' '}
                <a href={`#/vms/${vm.id}/guest`}>Get exact values from the guest</a>
              </>
            )}
          </span>
        )}
      </div>
      {vm?.state === Vm_State.UNKNOWN ? (
        <p class="muted">No new values: {vm.host} does not respond.</p>
      ) : (
        <Waiting {...loaded} />
      )}
      {loaded.data?.historyError && <p class="banner warn">{sentence(loaded.data.historyError)}</p>}
      <div class="charts">
        {KINDS.filter((kind) => (latest || !kind.needsAgent) && (!kind.isOptional || hasValues(kind))).map((kind) => (
          <Chart key={kind.title} kind={kind} points={points} range={[nowS - shownS, nowS]} />
        ))}
      </div>
    </section>
  );
}

// What the page knows of the cluster. One stream keeps it current.
//
// Each VM is a signal of its own, so that a change draws one row again, and not five hundred.
import { type ReadonlySignal, type Signal, batch, computed, effect, signal } from '@preact/signals';
import { api, needsLogin, noteRefusal, pause } from './api';
import { isProtected, obstacleOf, osOf, strandedIn, time } from './format';
import type { Period } from './gen/agent_pb';
import { type ClusterStatus, type Overview, FailureTolerance_Verdict as Tolerance } from './gen/cluster_pb';
import { type Host, Host_State } from './gen/host_pb';
import { type Operation, Operation_State } from './gen/operation_pb';
import { type Vm, Vm_State } from './gen/vm_pb';
import { me } from './session';
import { explain } from './words';
import { taskName } from './words/fields';

/** The server sends something at least every two seconds. */
const SILENT_AFTER_MS = 5000;
const AGAIN_AFTER_MS = 500;

export interface Row {
  id: string;
  vm: Signal<Vm>;
  /** Changes only if the side bar, the tiles and the map have to be drawn again. */
  outline: ReadonlySignal<string>;
  /** In percent. */
  cpu: Signal<number | undefined>;
  memory: Signal<number | undefined>;
  /** Where it came from, if it has moved since the page was opened. */
  move: Signal<string>;
  /** What is being done to it. */
  step: Signal<string>;
}

const byId = new Map<string, Row>();
/** Whether `rows` lacks a change of `byId`. */
let isReordered = false;

/** All VMs, by name. This changes only when one comes, goes or is renamed. */
export const rows = signal<Row[]>([]);
export const status = signal<ClusterStatus>();
const reportedHosts = signal<Host[]>([]);
export const hosts = computed(() =>
  reportedHosts.value.map((host): Host => {
    // Without a quorum no host has a lease, so only a call to a host says whether it is there.
    if (status.value?.isOutOfTouch || (status.value?.hasQuorum === false && !status.value.isStoreSlow)) {
      const isThere = status.value.members.some(({ name, isReachable }) => name === host.name && isReachable);
      if (isThere && host.state === Host_State.WITNESS) return host;
      return { ...host, state: isThere ? Host_State.STATE_UNSPECIFIED : Host_State.SILENT };
    }
    if (!status.value || host.state !== Host_State.ALIVE) return host;
    // The cluster waits some seconds before it gives a host up. The user need not.
    const { heartbeatMs, tolerance } = status.value;
    const isAway = tolerance?.verdict === Tolerance.VOTERS_OFFLINE && tolerance.hosts.includes(host.name);
    const isLate = host.heartbeatAgeMs > (isAway ? heartbeatMs : heartbeatMs * 2n + 500n);
    return isLate ? { ...host, state: Host_State.SILENT } : host;
  }),
);
/** What the hosts use, by their ids. */
export const hostUsage = signal<Record<string, Period>>({});
export const operations = signal<Operation[]>([]);
export const isLoaded = signal(false);
/** Why the stream has ended; empty while it runs. */
export const lost = signal('');
export const isVisible = signal(!document.hidden);
/** When the last message came. Ages that are computed from it stay current. */
export const now = signal(Date.now());

export const hasQuorum = computed(() => status.value?.hasQuorum !== false);

const isInMinority = computed(() => {
  const voters = status.value?.members.filter(({ role }) => role !== 'learner') ?? [];
  return !hasQuorum.value && 2 * voters.filter(({ isReachable }) => isReachable).length <= voters.length;
});

const lateHosts = computed(() =>
  hosts.value.flatMap(({ name, state }) => (state === Host_State.SILENT ? [name] : [])).join(),
);

/** A VM is unreachable as soon as its host is shown as offline. */
export function asShown(vm: Vm): Vm {
  if (!vm.powerOn || !vm.host) return vm;
  if (lateHosts.value.split(',').includes(vm.host)) return { ...vm, state: Vm_State.UNKNOWN };
  if (!isInMinority.value || !vm.pid) return vm;
  // Its host cannot store that it has frozen the VM, nor that it is still there.
  if (vm.leased)
    return { ...vm, state: Vm_State.FROZEN, reason: 'it continues when the cluster has its majority again' };
  const state = vm.qemuState === 'paused' ? Vm_State.PAUSED : Vm_State.RUNNING;
  return vm.state === Vm_State.UNKNOWN ? { ...vm, state, reason: '' } : vm;
}

export const isRestoreTest = (vm: Vm) => !!vm.spec?.labels['backup-test'];

/** The VMs that the first screen counts. Those of restore tests are not the user's. */
export const countedVms = computed(() => outlines.value.filter((vm) => !vm.deleting && !isRestoreTest(vm)));

/** Whether the cluster would keep its quorum if one more host failed. */
export const canFailOver = computed(() => {
  const verdict = status.value?.tolerance?.verdict;
  return !!verdict && verdict !== Tolerance.TOO_FEW_VOTERS && verdict !== Tolerance.VOTERS_OFFLINE;
});
/** A text, so that no row is drawn while it stays the same. */
const strandedNames = computed(() => (status.value ? strandedIn(status.value).join() : ''));
const stranded = computed(() => new Set(strandedNames.value.split(',')));

/** Whether a VM would restart on another host if its host failed now. */
export const wouldFailOver = (vm: Vm) => canFailOver.value && isProtected(vm) && !stranded.value.has(vm.name);

export const isUnderWay = ({ state }: Operation) => state <= Operation_State.RUNNING;

export const findRow = (idOrName: string) =>
  rows.value.find((row) => row.id === idOrName) ?? rows.value.find((row) => row.vm.peek().name === idOrName);

/** All VMs. Only their names, states, hosts, protection and operating systems are current. */
export const outlines = computed(() => rows.value.map((row) => asShown((row.outline.value, row.vm.peek()))));

function newRow(first: Vm): Row {
  const vm = signal(first);
  const outline = computed(() => {
    const { name, state, host, deleting, powerOn, spec, replication } = vm.value;
    const protection = [isProtected(vm.value), spec?.ha, replication?.hosts, replication?.inSync];
    return [name, state, host, deleting, powerOn, protection, osOf(vm.value), obstacleOf(vm.value)].join('/');
  });
  return { id: first.id, vm, outline, cpu: signal(), memory: signal(), move: signal(''), step: signal('') };
}

/** The id of a VM's newest operation of these kinds that has ended. When it changes, a view loads its data again. */
export const lastEnded = (vmId: string, ...kinds: string[]) =>
  operations.value.find((it) => it.vmId === vmId && kinds.includes(it.kind) && !isUnderWay(it))?.id;

const isOffline = (name: string) => hosts.peek().some((host) => host.name === name && host.state !== Host_State.ALIVE);

const names = new Intl.Collator('en', { numeric: true });

/** `stale` has the VMs of an earlier stream that this one has not named yet. */
function learn(message: Overview, stale: Set<string>) {
  for (const vm of message.vms) {
    const known = byId.get(vm.id);
    stale.delete(vm.id);
    isReordered ||= known?.vm.peek().name !== vm.name;
    const before = known?.vm.peek().host;
    if (known && before && vm.host && before !== vm.host)
      known.move.value = `${isOffline(before) ? 'failed over' : 'moved'} from ${before} at ${time(Date.now())}`;
    if (known) known.vm.value = vm;
    else byId.set(vm.id, newRow(vm));
  }
  if (message.isCurrent) {
    for (const id of [...message.removed, ...stale]) isReordered = byId.delete(id) || isReordered;
    stale.clear();
  }
  if (isReordered && message.isCurrent) {
    rows.value = [...byId.values()].sort((one, other) => names.compare(one.vm.peek().name, other.vm.peek().name));
    isReordered = false;
  }
  if (message.status) status.value = message.status;
  if (message.hosts) reportedHosts.value = message.hosts.hosts;
  if (message.operations) learnOperations(message.operations.operations);
  for (const row of message.usages ? byId.values() : []) {
    const usage = message.usages?.vms[row.id];
    row.cpu.value = usage && Math.round(usage.cpuPermille / 10);
    row.memory.value = usage && Math.round(usage.memoryPermille / 10);
  }
  if (message.usages) hostUsage.value = message.usages.hosts;
  isLoaded.value ||= message.isCurrent;
  now.value = Date.now();
  lost.value = '';
}

function learnOperations(all: Operation[]) {
  operations.value = all;
  const text = (it: Operation) => (it.step ? `${taskName(it)}: ${it.step}` : taskName(it));
  const steps = new Map(all.filter(isUnderWay).map((it) => [it.vmId, text(it)]));
  for (const row of byId.values()) row.step.value = steps.get(row.id) ?? '';
}

async function follow(unwanted: AbortSignal) {
  while (!unwanted.aborted) {
    const silence = new AbortController();
    const watchdog = () => setTimeout(() => silence.abort(), SILENT_AFTER_MS);
    const stale = new Set(byId.keys());
    let timer = watchdog();
    try {
      for await (const message of api.cluster.watchOverview(
        {},
        { signal: AbortSignal.any([unwanted, silence.signal]) },
      )) {
        clearTimeout(timer);
        batch(() => learn(message, stale));
        timer = watchdog();
      }
    } catch (error) {
      noteRefusal(error);
      if (!unwanted.aborted) lost.value = silence.signal.aborted ? 'The server did not respond.' : explain(error).text;
    }
    clearTimeout(timer);
    await pause(AGAIN_AFTER_MS);
  }
}

// A server ends the streams of a login that has ended. It is not lost.
effect(() => void (needsLogin.value && lost.value && (lost.value = '')));

// Without TLS, all tabs together get six connections. So a tab that nobody sees gives up its streams.
document.addEventListener('visibilitychange', () => (isVisible.value = !document.hidden));
export const wantsStreams = computed(() => !!me.value && !needsLogin.value && isVisible.value);

effect(() => {
  if (!wantsStreams.value) return;
  const unwanted = new AbortController();
  queueMicrotask(() => follow(unwanted.signal));
  return () => unwanted.abort();
});

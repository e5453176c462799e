// Numbers, times and states, for people.
import type { ClusterStatus } from './gen/cluster_pb';
import { type Host, Host_Mode, Host_State } from './gen/host_pb';
import { type Vm, Vm_State } from './gen/vm_pb';

export type Tone = 'good' | 'busy' | 'warn' | 'bad' | 'off';

export function bytes(amount: number | bigint): string {
  const unit = Math.min(4, Math.floor(Math.log2(Math.max(1, Number(amount))) / 10));
  const value = Number(amount) / 1024 ** unit;
  return `${+value.toFixed(value < 10 ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][unit]}`;
}

export const percent = (permille: number | bigint) => `${Math.round(Number(permille) / 10)} %`;

export const mebibytes = (amount: number | bigint) => bytes(Number(amount) * 2 ** 20);

/** A size as it is typed: `512M`, `20G`. */
export const typedSize = (mb: bigint) => (mb % 1024n ? `${mb}M` : `${mb / 1024n}G`);

/** In MiB; `undefined`: it is no size. */
export function parseSize(text: string): bigint | undefined {
  const [, number, unit = ''] =
    text
      .trim()
      .toUpperCase()
      .match(/^(\d{1,9}(?:\.\d+)?) ?([MGT])(?:I?B)?$/) ?? [];
  return number ? BigInt(Math.round(Number(number) * 1024 ** 'MGT'.indexOf(unit))) : undefined;
}

export function time(atMs: number | bigint): string {
  const at = new Date(Number(atMs));
  const isToday = at.toDateString() === new Date().toDateString();
  return at.toLocaleString(undefined, isToday ? { timeStyle: 'medium' } : { dateStyle: 'medium', timeStyle: 'short' });
}

export const count = (amount: number, what: string) => `${amount} ${what}${amount === 1 ? '' : 's'}`;

/** Such as `12 minutes`. */
export function age(nowMs: number, atMs: bigint): string {
  const minutes = Math.max(1, Math.ceil((nowMs - Number(atMs)) / 60_000));
  if (minutes < 120) return count(minutes, 'minute');
  return minutes < 48 * 60 ? count(Math.floor(minutes / 60), 'hour') : count(Math.floor(minutes / 1440), 'day');
}

/** `a, b, c and 4 more`. */
export function some(names: string[]): string {
  const named = names.length > 4 ? [...names.slice(0, 3), `${names.length - 3} more`] : names;
  return new Intl.ListFormat('en-GB').format(named);
}

export const lines = (text: string) =>
  text
    .split('\n')
    .map((line) => line.trim())
    .filter(Boolean);

/** `a is`, `a and b are`. */
export const namesAre = (names: string[]) => `${some(names)} ${names.length > 1 ? 'are' : 'is'}`;

export const namesOf = (items: { name: string }[]) => some(items.map(({ name }) => name));

export const isUp = ({ state }: Vm) => state === Vm_State.RUNNING || state === Vm_State.MIGRATING;

export function vmState(vm: Vm): [word: string, tone: Tone] {
  if (vm.deleting) return ['deleting', 'busy'];
  const tones: Partial<Record<Vm_State, Tone>> = {
    [Vm_State.RUNNING]: 'good',
    [Vm_State.STOPPED]: 'off',
    [Vm_State.PAUSED]: 'warn',
    [Vm_State.PENDING]: 'warn',
    [Vm_State.FROZEN]: 'bad',
    [Vm_State.FAILED]: 'bad',
    [Vm_State.UNKNOWN]: 'bad',
  };
  const word = vm.state === Vm_State.UNKNOWN ? 'unreachable' : (Vm_State[vm.state] ?? 'unknown').toLowerCase();
  return [word, tones[vm.state] ?? 'busy'];
}

/** Why a VM cannot go on by itself. Empty: it can. */
export function obstacleOf(vm: Vm): string {
  const isStuck = ['bad', 'warn'].includes(vmState(vm)[1]);
  const { inSync = [] } = vm.replication ?? {};
  const lacksData = inSync.length > 0 && !inSync.includes(vm.host);
  const waits = vm.conditions.some(({ name }) =>
    ['waiting', 'no-disks', 'no-guard', 'no-room', 'crashed'].includes(name),
  );
  return isStuck || (vm.state === Vm_State.STARTING && (lacksData || waits)) ? vm.reason : '';
}

export function hostState({ state, mode }: Host): [word: string, tone: Tone] {
  if (!state) return ['on, but without a majority', 'warn'];
  if (state === Host_State.WITNESS) return ['witness', 'off'];
  if (state === Host_State.NEW) return ['joining', 'busy'];
  if (mode === Host_Mode.MAINTENANCE) return ['maintenance', 'off'];
  if (mode === Host_Mode.SHUTTING_DOWN)
    return state === Host_State.ALIVE ? ['shutting down', 'busy'] : ['powered off', 'off'];
  if (state !== Host_State.ALIVE) return ['offline', 'bad'];
  return mode === Host_Mode.DRAINING ? ['draining', 'warn'] : ['online', 'good'];
}

export function addresses(vm: Vm): string[] {
  const given = vm.spec?.nics.map((nic) => nic.address) ?? [];
  return [...new Set([...given, ...vm.guestAddresses])].filter(Boolean);
}

export const labelsOf = (vm: Vm) => Object.entries(vm.spec?.labels ?? {}).map(([key, value]) => `${key}=${value}`);

export function duration(ms: number | bigint): string {
  const seconds = Math.max(0, Math.round(Number(ms) / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds >= 2 * 86_400) return `${Math.floor(seconds / 86_400)} days`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${+(seconds / 3600).toFixed(1)} h`;
}

/** Splits at commas and spaces. */
export const words = (text: string) => text.split(/[\s,]+/).filter(Boolean);

export const isProtected = ({ leased, replication }: Vm) =>
  leased && (replication?.inSync.length ?? 2) > 1 && !replication?.damaged;

/** The names of the VMs for which the status knows of no other host. */
export const strandedIn = ({ tolerance, losses }: ClusterStatus) => [
  ...(tolerance?.vms ?? []),
  ...losses.flatMap(({ unplaceable }) => unplaceable),
];

const SYSTEMS =
  /debian|ubuntu|alpine|fedora|arch\b|rocky|alma|suse|centos|nixos|freebsd|haos|home-?assistant|openwrt|opnsense|truenas|\bwin(?=dows|\d)/;

/** The operating system, as far as the label `os`, an image or the VM's name tells it. */
export const osOf = ({ name, spec }: Vm) =>
  osIn([spec?.labels['os'], spec?.disks[0]?.image, spec?.cdroms[0]?.iso, name].join(' '));

export const osIn = (text: string) => text.toLowerCase().match(SYSTEMS)?.[0] ?? '';

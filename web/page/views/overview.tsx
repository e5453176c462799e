// The first screen: whether all is well, the hosts, what is under way, and all VMs.
import { computed } from '@preact/signals';
import { useEffect } from 'preact/hooks';
import { sentence } from '../api';
import { hosts, now, rows, status } from '../cluster';
import { age, count } from '../format';
import { isOperator } from '../session';
import { verdict } from '../verdict';
import { Activity } from './activity';
import { HostCard } from './hosts';
import { VmTable } from './vm-table';

const current = computed(
  () =>
    status.value &&
    verdict(
      status.value,
      hosts.value,
      rows.value.map((row) => row.vm.value),
    ),
);
// Texts, so that nothing is drawn while they stay the same.
const [text, advice, tone] = (['text', 'advice', 'tone'] as const).map((part) =>
  computed(() => current.value?.[part] ?? ''),
);

function Verdict() {
  return (
    <section class={`verdict ${tone?.value}`}>
      <div aria-live="polite">
        <h1>{text?.value || 'Loading cluster status…'}</h1>
        {advice?.value && <p>{advice}</p>}
      </div>
      {isOperator.value && (
        <a class="button primary" href="#/new">
          New VM
        </a>
      )}
    </section>
  );
}

function Warnings() {
  const warnings = status.value?.warnings ?? [];
  return warnings.length ? (
    <ul class="warnings" aria-label="Warnings">
      {warnings.map((text) => (
        <li>{sentence(text)}</li>
      ))}
    </ul>
  ) : null;
}

/** What `plasmavmc cluster status` says about backups. Empty: no VM has disks. */
const coverage = computed(() => {
  const backups = status.value?.backups;
  if (!backups?.vms) return '';
  if (!backups.backedUp) return 'none';
  const old = (atMs: bigint) => `at most ${age(now.value, atMs)} old`;
  const booted = backups.restoreTested
    ? `${backups.restoreTested} restore-tested, ${old(backups.oldestBootedAtMs)}`
    : 'none restore-tested';
  return `${backups.backedUp} of ${count(backups.vms, 'VM')} with disks, ${old(backups.oldestAtMs)}; ${booted}`;
});

function BackupCoverage() {
  return coverage.value ? <p class="muted">Backups: {coverage}.</p> : null;
}

function HostCards() {
  return (
    <section class="hosts" aria-label="Hosts">
      {hosts.value.map((host) => (
        <HostCard key={host.id} host={host} />
      ))}
    </section>
  );
}

export function Overview() {
  useEffect(() => void (document.title = 'PlasmaVMC'), []);
  return (
    <>
      <Verdict />
      <Warnings />
      <BackupCoverage />
      <HostCards />
      <Activity />
      <VmTable />
    </>
  );
}

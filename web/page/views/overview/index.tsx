// The first screen: whether all is well, what would happen if a host failed, what is under way, and all VMs.
import { computed } from '@preact/signals';
import { Plus, TriangleAlert } from 'lucide';
import { useEffect } from 'preact/hooks';
import { hosts, rows, status } from '../../cluster';
import { Icon } from '../../parts/icons';
import { isOperator } from '../../session';
import { sentence } from '../../words';
import { Activity } from '../tasks/activity';
import { ClusterMap } from './map';
import { Tiles } from './tiles';
import { verdict } from './verdict';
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
          <Icon of={Plus} /> New VM
        </a>
      )}
    </section>
  );
}

function Warnings() {
  const warnings = status.value?.warnings ?? [];
  if (!warnings.length) return null;
  return (
    <ul class="warnings card" aria-label="Warnings">
      {warnings.map((text) => (
        <li key={text}>
          <Icon of={TriangleAlert} /> <span>{sentence(text)}</span>
        </li>
      ))}
    </ul>
  );
}

export function Overview() {
  useEffect(() => void (document.title = 'PlasmaVMC'), []);
  return (
    <>
      <Verdict />
      <Tiles />
      <ClusterMap />
      <Warnings />
      <Activity />
      <VmTable />
    </>
  );
}

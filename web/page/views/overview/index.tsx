// The first screen: whether all is well, what would happen if a host failed, what is under way, and all VMs.
import { computed } from '@preact/signals';
import { Plus, TriangleAlert } from 'lucide';
import { useEffect } from 'preact/hooks';
import { countedVms, status } from '../../cluster';
import { lines } from '../../format';
import { Icon } from '../../parts/icons';
import { isOperator, me } from '../../session';
import { sentence } from '../../words';
import { Activity } from '../tasks/activity';
import { ClusterMap } from './map';
import { Tiles } from './tiles';
import { describe, splitProblems, verdict } from './verdict';
import { VmTable } from './vm-table';

const current = computed(() => status.value && verdict(status.value, countedVms.value));
// Texts, so that nothing is drawn while they stay the same.
const [text, advice, tone] = (['text', 'advice', 'tone'] as const).map((part) =>
  computed(() => current.value?.[part] ?? ''),
);

function Verdict() {
  return (
    <section class={`verdict ${tone?.value}`}>
      <div aria-live="polite">
        <h1>{text?.value || 'Loading cluster status…'}</h1>
        {lines(advice?.value ?? '').map((line) => (
          <p>{line}</p>
        ))}
      </div>
      {isOperator.value && (
        <a class="button primary" href="#/new">
          <Icon of={Plus} /> New VM
        </a>
      )}
    </section>
  );
}

/** The first sentence and the map say this already. */
const IN_VERDICT = /^(no quorum|\d+ of \d+ voters are reachable)/;
const MAX_WARNINGS = 20;

function Warnings() {
  if (!status.value) return null;
  // A user who sees only some VMs cannot act on the state of the store.
  const ofStore = me.value?.only ? [] : status.value.warnings.filter((text) => !IN_VERDICT.test(text));
  const warnings = [...splitProblems(status.value).others.map(describe), ...ofStore.map(sentence)];
  if (!warnings.length) return null;
  const more = warnings.splice(MAX_WARNINGS).length;
  if (more) warnings.push(`${more} more. The status on the command line lists all of them.`);
  return (
    <ul class="warnings card" aria-label="Warnings">
      {warnings.map((text) => (
        <li key={text}>
          <Icon of={TriangleAlert} /> <span>{text}</span>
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
      <Warnings />
      <ClusterMap />
      <Activity />
      <VmTable />
    </>
  );
}

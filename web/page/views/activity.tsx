// Operations that are under way, and those that have failed lately.
import { signal } from '@preact/signals';
import { api, sentence } from '../api';
import { isUnderWay, operations } from '../cluster';
import { bytes, time } from '../format';
import type { Operation, OperationError } from '../gen/operation_pb';
import { attempt } from '../notices';
import { State } from '../parts/show';
import { isOperator } from '../session';

const FAILURES_SHOWN_MS = 3600_000;
const MOST = 5;
const CAN_BE_CANCELLED = ['migrate', 'pull', 'create', 'start', 'apply', 'backup', 'backup-test', 'restore'];

const dismissed = signal<string[]>([]);

const objectOf = ({ subject, vmName, image, parameters }: Operation) =>
  subject || vmName || image || parameters['environment'] || parameters['target'];

/** The server's advice names commands. For the most frequent failure, the page has its own. */
function whyFailed({ reason, message }: OperationError): string {
  if (!reason.startsWith('AGENT_')) return sentence(message);
  return 'The guest agent did not respond. Wait for the guest to boot, or power off the VM. If no agent is installed, change the shutdown method under Edit.';
}

export function Progress({ of: operation }: { of: Operation }) {
  const { doneBytes = 0n, totalBytes = 0n } = operation.progress ?? {};
  return (
    <>
      <span class="muted grows">
        {operation.step || 'queued'}
        {totalBytes > 0 && `: ${bytes(doneBytes)} of ${bytes(totalBytes)}`}
      </span>
      <progress
        aria-label={`Progress of ${operation.kind}`}
        {...(totalBytes > 0 && { value: Number(doneBytes), max: Number(totalBytes) })}
      />
    </>
  );
}

function Line({ operation }: { operation: Operation }) {
  const { id, kind, error, vmId } = operation;
  const canCancel = isOperator.value && CAN_BE_CANCELLED.includes(kind);
  return (
    <li>
      <State of={error ? [`${kind} failed`, 'bad'] : [kind, 'busy']} />
      {vmId ? <a href={`#/vms/${vmId}`}>{operation.vmName}</a> : <span>{objectOf(operation)}</span>}
      {error ? (
        <span class="grows">
          {whyFailed(error)} <span class="muted">{time(operation.updatedAtMs)}</span>
        </span>
      ) : (
        <Progress of={operation} />
      )}
      {error && <button onClick={() => (dismissed.value = [...dismissed.value, id])}>Dismiss</button>}
      {!error && canCancel && (
        <button onClick={() => attempt(`cancel this ${kind}`, () => api.operations.cancelOperation({ id }))}>
          Cancel
        </button>
      )}
    </li>
  );
}

/** Of the whole cluster, or only those that `isMeant`. */
export function Activity({ isMeant = () => true }: { isMeant?: (operation: Operation) => boolean }) {
  const all = operations.value.filter(isMeant);
  // A failure counts until the same thing is tried again. The newest come first.
  const isLatest = (one: Operation) =>
    one === all.find((other) => other.kind === one.kind && objectOf(other) === objectOf(one));
  const isRecent = ({ id, updatedAtMs }: Operation) =>
    Date.now() - Number(updatedAtMs) < FAILURES_SHOWN_MS && !dismissed.value.includes(id);
  const shown = [...all.filter(isUnderWay), ...all.filter((it) => it.error && isRecent(it) && isLatest(it))];
  if (!shown.length) return null;
  return (
    <ul class="activity card" aria-label="Active and failed operations">
      {shown.slice(0, MOST).map((operation) => (
        <Line key={operation.id} operation={operation} />
      ))}
      {shown.length > MOST && <li class="muted">and more</li>}
    </ul>
  );
}

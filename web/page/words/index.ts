// Turns what the server reports into the page's own words.
import { BinaryReader } from '@bufbuild/protobuf/wire';
import { Code, ConnectError } from '@connectrpc/connect';
import type { OperationError } from '../gen/operation_pb';
import { fieldName } from './fields';
import { REASONS } from './reasons';

/** An error that the page has found itself. Its message is shown as it is. */
export class PageError extends Error {}

export interface Explanation {
  text: string;
  /** What the server or the browser has said. */
  details: string;
}

/** Statuses and warnings are written for the command line, too. These say the same for the page. */
const REWORDINGS: [RegExp, string][] = [
  [/log in with 'plasmavmc vm ssh.*?vm console \S+',/g, 'log in on the console'],
  [/'plasmavmc vm reset[^']*'/g, 'Reset in the Power menu'],
  [/'plasmavmc vm explain[^']*'/g, 'the Placement tab'],
  [/'plasmavmc guest ensure[^']*'/g, 'Repair on the Guest tab'],
  [/'plasmavmc guest exec \S+ -- ([^']*)'/g, "'$1' in the guest"],
  [/with 'plasmavmc backup open'/g, 'in a temporary VM'],
  [/with 'plasmavmc network create'/g, 'under Networks'],
  [/with --cold/g, 'with a restart'],
  [/, such as `--nic[^`]*`/g, ''],
  [/ \(`\w+`\)/g, ''],
  [
    /^(\d+) voters tolerate no more failures than (\d+):/,
    'with $1 hosts, no more of them may fail than with $2. To tolerate another failure,',
  ],
  [/(another failure, add a host or a witness), or remove a host/, '$1'],
  [/no other host can access its disk (\S+)/, 'it has no replica, so no other host has its disk “$1”'],
  [/its only in-sync replica is on (\S+)/, 'the only up-to-date copy of its disks is on $1'],
  [/HA is disabled \(ha = off\)/, 'failover is turned off for it'],
  [
    /^VM backup-test-\w+ still reads its disks from a backup.*/,
    'a restore test is running: wait for it, or cancel it under Tasks',
  ],
  [/(failed its restore test: the operation was cancelled)/, '$1. Test it again on the Backups tab of the VM'],
  [/is truncated: \d+ bytes is not a whole number of sectors/, 'is not a disk image, or is incomplete'],
  [/the image was specified as \w+, but is in another format/, 'it is not an image, or not in that format'],
  [
    /^host \S+: replication of VM (\S+): the replica on host (\S+) cannot sync/,
    'the replica of $1 on $2 is out of date',
  ],
  [/^backup-test of /, 'restore test of '],
  [/^migrate of /, 'migration of '],
  [/^(creat|delet)e of /, '$1ion of '],
  [/ and (?=\S+ and \S+$)/g, ', '],
  [/\b1 vCPUs/, '1 vCPU'],
  // Any other clause that names a command or a flag is left out.
  [/[:;,.] [^:;,.]*(plasmavmc [a-z]+|\s--[a-z])[^;]*/g, ''],
  [
    /\b(memory_mb|vcpus|boot_order|exposed_ports|allowed_ports|cdroms(?!\.)|(?<=updated: .*)copies|direct_boot|cloud_init|(disks|nics|cdroms)\.[\w-]+)\b/g,
    '\0$1\0',
  ],
];

/** A text of the server, as a sentence for the page. */
export function sentence(text: string): string {
  const reworded = REWORDINGS.reduce((text, [pattern, words]) => text.replace(pattern, words), text);
  const named = reworded.replace(/\0(.*?)\0/g, (_, path) => fieldName(path));
  // A name or an address at the beginning stays as it is.
  return named.replace(/^[a-z](?=[a-z]*([ ,]|$))/, (first) => first.toUpperCase()) + (/[.!?]$/.test(named) ? '' : '.');
}

const isOperationError = (error: unknown): error is OperationError =>
  (error as OperationError | undefined)?.$typeName === 'plasmavmc.OperationError';

export function explain(thrown: unknown): Explanation {
  if (thrown instanceof PageError) return { text: thrown.message, details: '' };
  const reason = reasonOf(thrown);
  const message = isOperationError(thrown) ? thrown.message : ConnectError.from(thrown).rawMessage;
  const fields = violations(thrown).map(([path, problem]) => sentence(`the ${fieldName(path)} ${problem}`));
  const words = REASONS[reason] ?? (reason ? '%' : withoutReason(ConnectError.from(thrown)));
  return {
    text: fields.join(' ') || words.replace('%', () => sentence(message)),
    details: reason ? `${message} (${reason})` : message,
  };
}

function withoutReason({ code, cause }: ConnectError): string {
  if (code === Code.Unimplemented) return REASONS['NO_SUCH_METHOD'] ?? '%';
  const isFromBrowser = cause instanceof TypeError || cause instanceof DOMException || code === Code.Canceled;
  return isFromBrowser ? 'The server did not respond. If you made a change, check whether it was applied.' : '%';
}

export function reasonOf(thrown: unknown): string {
  if (isOperationError(thrown)) return thrown.reason;
  const [reason] = detailsOf(thrown, 'ErrorInfo').flatMap(fieldsOf);
  return reason ? new TextDecoder().decode(reason) : '';
}

/** The fields of the request that the server has refused, each with what is wrong. */
export function violations(thrown: unknown): [field: string, problem: string][] {
  return detailsOf(thrown, 'BadRequest')
    .flatMap(fieldsOf)
    .map((violation) => {
      const [field = '', problem = ''] = fieldsOf(violation).map((bytes) => new TextDecoder().decode(bytes));
      return [field, problem];
    });
}

function detailsOf(thrown: unknown, type: string): Uint8Array[] {
  const details = thrown instanceof ConnectError ? thrown.details : [];
  return details.flatMap((it) => ('type' in it && it.type === `google.rpc.${type}` ? [it.value] : []));
}

/** The fields of a message that has only texts and messages. */
function fieldsOf(message: Uint8Array): Uint8Array[] {
  const reader = new BinaryReader(message);
  const fields = [];
  while (reader.pos < reader.len) {
    reader.tag();
    fields.push(reader.bytes());
  }
  return fields;
}

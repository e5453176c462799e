// The public API of the server that this page came from, and its errors in words.
import { BinaryReader } from '@bufbuild/protobuf/wire';
import { Code, ConnectError, createClient, type Interceptor } from '@connectrpc/connect';
import { createGrpcWebTransport } from '@connectrpc/connect-web';
import { signal } from '@preact/signals';
import { AlertService } from './gen/alert_pb';
import { BackupService, SnapshotService } from './gen/backup_pb';
import { ClusterService } from './gen/cluster_pb';
import { EventService } from './gen/event_pb';
import { GuestService } from './gen/guest_pb';
import { HostService } from './gen/host_pb';
import { ImageService } from './gen/image_pb';
import { NetworkService } from './gen/network_pb';
import { OperationService } from './gen/operation_pb';
import { UserService } from './gen/user_pb';
import { VmService } from './gen/vm_pb';
import { VolumeService } from './gen/volume_pb';

/** One half of the login's secret is stored under this name. The other one is in a cookie. */
export const KEY = 'key';
const ANSWERS_WITHIN_MS = 60_000;

/** The server has refused a call, because it does not know who makes it. */
export const needsLogin = signal(false);

export function noteRefusal(error: unknown) {
  if (ConnectError.from(error).code === Code.Unauthenticated) needsLogin.value = true;
}

const asUser: Interceptor = (next) => async (request) => {
  const key = localStorage.getItem(KEY);
  if (key) request.header.set('authorization', `Browser ${key}`);
  const signal = request.stream
    ? request.signal
    : AbortSignal.any([request.signal, AbortSignal.timeout(ANSWERS_WITHIN_MS)]);
  try {
    return await next({ ...request, signal });
  } catch (error) {
    if (request.method.name !== 'LogIn') noteRefusal(error);
    throw error;
  }
};

const transport = createGrpcWebTransport({ baseUrl: '/', interceptors: [asUser] });

export const api = {
  alerts: createClient(AlertService, transport),
  backups: createClient(BackupService, transport),
  cluster: createClient(ClusterService, transport),
  events: createClient(EventService, transport),
  guests: createClient(GuestService, transport),
  hosts: createClient(HostService, transport),
  images: createClient(ImageService, transport),
  networks: createClient(NetworkService, transport),
  operations: createClient(OperationService, transport),
  snapshots: createClient(SnapshotService, transport),
  users: createClient(UserService, transport),
  vms: createClient(VmService, transport),
  volumes: createClient(VolumeService, transport),
};

/** What went wrong, as a sentence. */
export function explain(thrown: unknown): string {
  const error = ConnectError.from(thrown);
  if (error.code === Code.Unimplemented)
    return 'This server is older than the page and does not support this request. Reload the page.';
  // These come from the browser, not from the server.
  if (error.cause instanceof TypeError || error.cause instanceof DOMException) {
    return 'The server did not respond. If you made a change, check whether it was applied.';
  }
  return sentence(error.rawMessage);
}

export function sentence(text: string): string {
  // A name or an address at the beginning stays as it is.
  return text.replace(/^[a-z](?=[a-z]*[ ,])/, (first) => first.toUpperCase()) + (/[.!?]$/.test(text) ? '' : '.');
}

/** The fields of the request that the server has refused, each with what is wrong. */
export function violations(thrown: unknown): [field: string, problem: string][] {
  const details = ConnectError.from(thrown).details;
  const lists = details.flatMap((it) => ('type' in it && it.type === 'google.rpc.BadRequest' ? [it.value] : []));
  return lists.flatMap(fieldsOf).map((violation) => {
    const [field = '', problem = ''] = fieldsOf(violation).map((bytes) => new TextDecoder().decode(bytes));
    return [field, problem];
  });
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

/** A socket to the serial console or the screen of a VM. */
export function consoleSocket(kind: 'serial' | 'screen', vm: string): WebSocket {
  const key = localStorage.getItem(KEY);
  const url = `${location.origin.replace('http', 'ws')}/consoles/${kind}/${vm}`;
  const socket = new WebSocket(url, key ? ['plasmavmc', `plasmavmc.key.${key}`] : ['plasmavmc']);
  socket.binaryType = 'arraybuffer';
  return socket;
}

export function pause(ms: number): Promise<void> {
  return new Promise((resume) => setTimeout(resume, ms));
}

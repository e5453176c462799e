// The public API of the server that this page came from.
import { Code, ConnectError, createClient, type Interceptor } from '@connectrpc/connect';
import { createGrpcWebTransport } from '@connectrpc/connect-web';
import { signal } from '@preact/signals';
import { AlertService } from './gen/alert_pb';
import { BackupService, SnapshotService } from './gen/backup_pb';
import { CertificateService } from './gen/certificate_pb';
import { ClusterService } from './gen/cluster_pb';
import { EnvironmentService } from './gen/environment_pb';
import { EventService } from './gen/event_pb';
import { GuestService } from './gen/guest_pb';
import { HostService } from './gen/host_pb';
import { ImageService } from './gen/image_pb';
import { NetworkService } from './gen/network_pb';
import { OperationService } from './gen/operation_pb';
import { DeviceService } from './gen/device_pb';
import { PoolService } from './gen/pool_pb';
import { UpgradeService } from './gen/upgrade_pb';
import { UserService } from './gen/user_pb';
import { VmService } from './gen/vm_pb';
import { VolumeService } from './gen/volume_pb';

/** One half of the login's secret is stored under this name. The other one is in a cookie. */
export const KEY = 'key';
const CALL_TIMEOUT_MS = 60_000;
/** These install software in a guest, wait for every host, or read a backup repository. */
const SLOW_CALLS = ['RepairGuest', 'RotateAuthority', 'PlanTakeOver', 'TakeOver', 'ReclaimVms'];

/** The server has refused a call, because it does not know who makes it. */
export const needsLogin = signal(false);

export function noteRefusal(error: unknown) {
  if (ConnectError.from(error).code === Code.Unauthenticated) needsLogin.value = true;
}

export const withLogin: Interceptor = (next) => async (request) => {
  const key = localStorage.getItem(KEY);
  if (key) request.header.set('authorization', `Browser ${key}`);
  try {
    return await next(request);
  } catch (error) {
    if (request.method.name !== 'LogIn') noteRefusal(error);
    throw error;
  }
};

const withTimeout: Interceptor = (next) => (request) => {
  if (request.stream) return next(request);
  const timeout = AbortSignal.timeout(CALL_TIMEOUT_MS * (SLOW_CALLS.includes(request.method.name) ? 10 : 1));
  return next({ ...request, signal: AbortSignal.any([request.signal, timeout]) });
};

const transport = createGrpcWebTransport({ baseUrl: '/', interceptors: [withLogin, withTimeout] });

export const api = {
  alerts: createClient(AlertService, transport),
  backups: createClient(BackupService, transport),
  certificate: createClient(CertificateService, transport),
  cluster: createClient(ClusterService, transport),
  environments: createClient(EnvironmentService, transport),
  events: createClient(EventService, transport),
  guests: createClient(GuestService, transport),
  hosts: createClient(HostService, transport),
  images: createClient(ImageService, transport),
  networks: createClient(NetworkService, transport),
  operations: createClient(OperationService, transport),
  pools: createClient(PoolService, transport),
  devices: createClient(DeviceService, transport),
  snapshots: createClient(SnapshotService, transport),
  upgrade: createClient(UpgradeService, transport),
  users: createClient(UserService, transport),
  vms: createClient(VmService, transport),
  volumes: createClient(VolumeService, transport),
};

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

/** The mask that names every field of these settings, also the empty ones. A field that is `undefined` stays as it is. */
export const maskOf = (settings: object) => ({
  paths: Object.entries(settings)
    .filter(([, value]) => value !== undefined)
    .map(([name]) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`)),
});

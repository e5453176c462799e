// What the page calls the fields of requests, and the kinds of tasks.
import type { Operation } from '../gen/operation_pb';

/** Fields that are not listed are called by their own name, with spaces. */
const FIELDS: Record<string, string> = {
  affinity: 'placement rules',
  agent: 'shutdown method',
  aio: 'I/O mode',
  allowed_outgoing: 'outgoing firewall',
  allowed_ports: 'firewall',
  any_mac: 'permission for other MAC addresses',
  at_s: 'time of day',
  bandwidth_mb: 'bandwidth limit',
  cdroms: 'CD drives',
  chain_pem: 'certificate',
  cloud_init: 'cloud-init settings',
  copies: 'replication',
  cpu: 'CPU model',
  depends_on: 'dependencies',
  direct_boot: 'kernel file',
  every_s: 'interval',
  exposed_ports: 'port forwarding',
  file_bytes: 'file size',
  ha: 'HA',
  id: 'name or ID',
  iops: 'IOPS limit',
  iso: 'ISO image',
  key_pem: 'private key',
  mac: 'MAC address',
  machine: 'machine type',
  memory_mb: 'memory',
  nics: 'network cards',
  only: 'limits',
  os: 'operating system',
  pci_devices: 'PCI devices',
  pvpanic: 'panic device',
  ready_when: 'readiness check',
  replicas: 'replication',
  restart: 'restart policy',
  rng: 'random number generator',
  sha256: 'SHA-256 checksum',
  size_mb: 'size',
  ssh_keys: 'SSH keys',
  start_delay_s: 'start delay',
  static_ip: 'fixed address',
  test_every_s: 'restore test interval',
  totp_code: 'code',
  tpm: 'TPM',
  url: 'address',
  usb_devices: 'USB devices',
  vcpus: 'vCPUs',
  vlan: 'VLAN',
  vlans: 'list of VLANs',
  vmid: 'ID',
};
const DEVICES: Record<string, string> = { disks: 'disk', nics: 'network card', cdroms: 'CD drive' };

/** `memory_mb`, `disks.root` or `nics[0].mac`, in words. */
export function fieldName(path: string): string {
  const [, list = '', device] = path.match(/^(disks|nics|cdroms|usbDevices|pciDevices)\.(.+)/) ?? [];
  if (device) return `${DEVICES[list] ?? 'device'} ${device}`;
  const last = path.replace(/\[.*?\]/g, '').replace(/.*\./, '');
  return FIELDS[last] ?? last.replace(/_(mb|ms|s)$/, '').replaceAll('_', ' ');
}

const TASKS: Record<string, string> = {
  'backup-test': 'Restore test',
  backup: 'Backup',
  check: 'Check',
  'disk-move': 'Move disks',
  patch: 'Updates',
  prune: 'Delete old backups',
  pull: 'Add image',
  stop: 'Shut down',
  update: 'Change settings',
};

export function taskName({ kind, image, parameters }: Pick<Operation, 'kind'> & Partial<Operation>): string {
  if (kind === 'stop' && parameters?.['force']) return 'Power off';
  if (kind === 'create' && image) return 'Create image';
  return TASKS[kind] ?? kind.replace(/^./, (first) => first.toUpperCase());
}

export const taskSubject = ({ subject, vmName, image, parameters }: Operation) =>
  subject || image || vmName || parameters['environment'] || parameters['target'] || '';

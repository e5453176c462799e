// What disks, CD drives and network cards have in common.
import type { VmSpec } from '../../../gen/spec_pb';
import type { Vm } from '../../../gen/vm_pb';
import { fieldName } from '../../../words/fields';
import { openChange } from '../change';

export const deviceNames = ({ disks, cdroms, nics }: VmSpec) => [...disks, ...cdroms, ...nics].map(({ name }) => name);

/** The first name with this prefix that is free. A second disk is `disk1`, whatever the first one is called. */
export function freeName(spec: VmSpec, prefix: string, from: number): string {
  return deviceNames(spec).includes(prefix + from) ? freeName(spec, prefix, from + 1) : prefix + from;
}

export const named = <T extends { name: string }>(devices: T[], name?: string) =>
  devices.find((it) => it.name === name);

/** A limit as it is typed: empty for none. */
export const typedLimit = (limit?: number | bigint) => `${limit || ''}`;

export function removeDevice(vm: Vm, list: 'disks' | 'cdroms' | 'nics', name: string, consequence: string) {
  openChange(vm, {
    title: `Remove ${fieldName(`${list}.${name}`)}?`,
    action: 'Remove',
    isDangerous: true,
    read: () => ({}),
    write(spec) {
      Object.assign(spec, { [list]: spec[list].filter((device) => device.name !== name) });
      spec.bootOrder = spec.bootOrder.filter((device) => device !== name);
    },
    Fields: () => <p>{consequence}</p>,
  });
}

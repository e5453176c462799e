// The USB and PCI devices of a VM.
import { create } from '@bufbuild/protobuf';
import { Usb } from 'lucide';
import type { Device } from '../../../gen/device_pb';
import { type VmDevice, VmDeviceSchema, type VmSpec } from '../../../gen/spec_pb';
import type { Vm } from '../../../gen/vm_pb';
import { Check, Field, Mistakes } from '../../../parts/form';
import { Button } from '../../../parts/show';
import { DeviceState, useDevices } from '../../devices';
import { openChange } from '../change';
import { Devices, named, removal, removeDevice } from './devices';

const all = ({ usbDevices, pciDevices }: VmSpec) => [...usbDevices, ...pciDevices];

/** Without `known`, one of `free` is added. */
const editDevice = (vm: Vm, free: Device[], known?: VmDevice) =>
  openChange(vm, {
    title: known ? `Device ${known.name}` : 'Add a USB or PCI device',
    action: known ? 'Save' : 'Add',
    read: () => ({ device: known?.name ?? free[0]?.name ?? '', optional: known?.optional ? 'yes' : '' }),
    write(spec, { device, optional }) {
      Mistakes.check({ device: !device && 'No device is free. An admin can add one under Devices.' });
      const list = named(free, device)?.usb ? spec.usbDevices : spec.pciDevices;
      if (!named(all(spec), device)) list.push(create(VmDeviceSchema, { name: device }));
      (named(all(spec), device) as VmDevice).optional = !!optional;
    },
    fieldOf: () => (known ? 'optional' : 'device'),
    Fields: ({ form }) => (
      <>
        {!known && (
          <Field
            label="Device"
            options={free.map(({ name, usb }) => [name, `${name} (${usb ? 'USB' : 'PCI'})`])}
            {...form.field('device')}
          />
        )}
        <Check
          label="Start without it if it is missing"
          hint="Otherwise the VM waits for the device, also after its host has failed."
          {...form.field('optional')}
        />
      </>
    ),
  });

export function Passthrough({ vm }: { vm: Vm }) {
  const [spec, devices] = [vm.spec as VmSpec, useDevices().data?.devices ?? []];
  const free = devices.filter((device) => !device.vm);
  const isUsb = (name: string) => !!named(spec.usbDevices, name);
  const remove = (name: string) =>
    removeDevice(vm, isUsb(name) ? 'usbDevices' : 'pciDevices', name, 'Its host gets the device back.');
  return (
    <Devices<VmDevice>
      title="USB and PCI devices"
      icon={Usb}
      add={['Add a device', () => editDevice(vm, free)]}
      items={all(spec)}
      columns={{
        Type: ({ name }) => (isUsb(name) ? 'USB' : 'PCI'),
        'If it is missing': ({ optional }) => (optional ? 'start without it' : 'wait for it'),
        Status({ name }) {
          const device = named(devices, name);
          return device && <DeviceState of={device} />;
        },
      }}
      buttons={(device) => (
        <Button label={`Edit ${device.name}`} onClick={() => editDevice(vm, [], device)}>
          Edit…
        </Button>
      )}
      menu={({ name }) => [removal(() => remove(name))]}
    />
  );
}

// The virtual hardware of a VM.
import { create } from '@bufbuild/protobuf';
import { ArrowDown, ArrowUp, CircuitBoard, Cpu } from 'lucide';
import { mebibytes, parseSize, typedSize, words } from '../../../format';
import { CpuSchema, Display, Firmware, GuestOs, GuestWatchdog, type VmSpec } from '../../../gen/spec_pb';
import type { Vm } from '../../../gen/vm_pb';
import { Check, Field, Mistakes, numbered, wrongNumber } from '../../../parts/form';
import { Icon } from '../../../parts/icons';
import { Button, Facts, Section } from '../../../parts/show';
import { isOperator } from '../../../session';
import { openChange } from '../change';
import { wrongSize } from '../fields';
import { deviceNames } from './devices';
import { CdDrives, Disks } from './disks';
import { NetworkCards, Ports } from './network';
import { Passthrough } from './passthrough';

const FIRMWARES = {
  [Firmware.BIOS]: 'BIOS',
  [Firmware.UEFI]: 'UEFI',
  [Firmware.UEFI_SECURE_BOOT]: 'UEFI with Secure Boot',
};

const editSize = (vm: Vm) =>
  openChange(vm, {
    title: 'Processor and memory',
    read: ({ vcpus, memoryMb, cpu }) => ({
      vcpus: `${vcpus}`,
      memory_mb: typedSize(memoryMb),
      model: cpu?.model ?? '',
      sockets: `${cpu?.sockets || 1}`,
      flags: cpu?.flags.join(' ') ?? '',
    }),
    write(spec, { vcpus, memory_mb, model, sockets, flags }) {
      Mistakes.check({
        vcpus: wrongNumber(vcpus, 255, 1),
        memory_mb: wrongSize(memory_mb),
        sockets: wrongNumber(sockets, 255, 1),
      });
      const cpu = create(CpuSchema, { model: model.trim(), sockets: Number(sockets), flags: words(flags) });
      const isDefault = !cpu.model && cpu.sockets === 1 && !cpu.flags.length;
      Object.assign(spec, {
        vcpus: Number(vcpus),
        memoryMb: parseSize(memory_mb),
        cpu: isDefault && !spec.cpu ? undefined : cpu,
      });
    },
    Fields: ({ form }) => (
      <>
        <div class="row">
          <Field label="vCPUs" {...form.field('vcpus')} />
          <Field label="Memory" hint="Such as 512M or 4G." {...form.field('memory_mb')} />
        </div>
        <details>
          <summary>Advanced</summary>
          <Field label="CPU model" hint="Leave empty for the best one that all hosts have." {...form.field('model')} />
          <div class="row">
            <Field label="Sockets" {...form.field('sockets')} />
            <Field label="CPU features" hint="Such as +aes -svm." {...form.field('flags')} />
          </div>
        </details>
      </>
    ),
  });

const editFirmware = (vm: Vm) =>
  openChange(vm, {
    title: 'Firmware',
    read: ({ firmware, tpm, display, watchdog, machine, os }) => ({
      os: os ? 'yes' : '',
      firmware: `${firmware}`,
      tpm: tpm ? 'yes' : '',
      display: display === Display.VNC ? 'yes' : '',
      watchdog: watchdog ? 'yes' : '',
      machine,
    }),
    write: (spec, { firmware, tpm, display, watchdog, machine, os }) =>
      Object.assign(spec, {
        os: os ? GuestOs.WINDOWS : GuestOs.OTHER,
        firmware: Number(firmware),
        tpm: !!tpm,
        display: display ? Display.VNC : Display.NONE,
        watchdog: watchdog ? GuestWatchdog.I6300ESB : GuestWatchdog.NONE,
        machine: machine.trim(),
      }),
    Fields: ({ form }) => (
      <>
        <Field
          label="Firmware"
          options={numbered(FIRMWARES)}
          hint="An installed system may not boot with another one."
          {...form.field('firmware')}
        />
        <Check
          label="TPM 2.0"
          hint="Keep the recovery keys of encrypted disks: a failover can lose the last changes to the TPM."
          {...form.field('tpm')}
        />
        <Check label="Windows" hint="Hyper-V enlightenments and local time." {...form.field('os')} />
        <Check label="Screen" {...form.field('display')} />
        <Check label="Watchdog device" {...form.field('watchdog')} />
        <details>
          <summary>Advanced</summary>
          <Field label="Machine type" hint="q35, pc, or one with a version." {...form.field('machine')} />
        </details>
      </>
    ),
  });

const bootOrder = ({ bootOrder, disks, cdroms }: VmSpec) =>
  bootOrder.length ? bootOrder : [...disks, ...cdroms].map(({ name }) => name);

function deviceText({ disks, cdroms }: VmSpec, name: string): string {
  const [disk, drive] = [disks.find((it) => it.name === name), cdroms.find((it) => it.name === name)];
  return `${name} (${disk ? 'disk' : drive ? `CD: ${drive.iso || 'empty'}` : 'network'})`;
}

const editBootOrder = (vm: Vm) =>
  openChange(vm, {
    title: 'Boot order',
    read: (spec) => ({ order: bootOrder(spec).join() }),
    write(spec, { order }) {
      Mistakes.check({ order: !order && 'Select at least one device.' });
      if (order !== bootOrder(spec).join()) spec.bootOrder = words(order);
    },
    fieldOf: () => 'order',
    Fields({ form, vm }) {
      const [spec, { value, set, problem }] = [vm.spec as VmSpec, form.field('order')];
      const order = words(value);
      const move = (name: string, step: number) =>
        set(
          order
            .filter((it) => it !== name)
            .toSpliced(order.indexOf(name) + step, 0, name)
            .join(),
        );
      const toggle = (name: string) =>
        set((order.includes(name) ? order.filter((it) => it !== name) : [...order, name]).join());
      return (
        <>
          <p>The VM tries the selected devices from top to bottom.</p>
          {[...new Set([...order, ...deviceNames(spec)])].map((name, index) => (
            <div key={name} class="toolbar boot">
              <Check
                label={deviceText(spec, name)}
                value={order.includes(name) ? 'yes' : ''}
                set={() => toggle(name)}
              />
              <button
                type="button"
                class="square end"
                aria-label={`Move ${name} up`}
                disabled={index === 0 || index >= order.length}
                onClick={() => move(name, -1)}
              >
                <Icon of={ArrowUp} />
              </button>
              <button
                type="button"
                class="square"
                aria-label={`Move ${name} down`}
                disabled={index >= order.length - 1}
                onClick={() => move(name, 1)}
              >
                <Icon of={ArrowDown} />
              </button>
            </div>
          ))}
          <p class="problem">{problem}</p>
        </>
      );
    },
  });

export function Hardware({ vm }: { vm: Vm }) {
  const spec = vm.spec as VmSpec;
  const edit = (text: string, run: (vm: Vm) => void, label?: string) =>
    isOperator.value && (
      <Button label={label} onClick={() => run(vm)}>
        {text}
      </Button>
    );
  const boot = {
    Firmware: FIRMWARES[spec.firmware],
    TPM: spec.tpm ? '2.0' : 'none',
    'Boot order': spec.directBoot
      ? 'not used: the VM boots a Linux kernel directly'
      : bootOrder(spec)
          .map((name) => deviceText(spec, name))
          .join(', '),
  };
  return (
    <>
      <div class="columns even">
        <Section title="Processor and memory" icon={Cpu} actions={edit('Edit…', editSize, 'Edit processor and memory')}>
          <Facts
            of={{ vCPUs: spec.vcpus, Memory: mebibytes(spec.memoryMb), 'CPU model': spec.cpu?.model || 'automatic' }}
          />
        </Section>
        <Section
          title="Boot"
          icon={CircuitBoard}
          actions={
            <>
              {edit('Firmware…', editFirmware)}
              {edit('Boot order…', editBootOrder)}
            </>
          }
        >
          <Facts of={boot} />
        </Section>
      </div>
      <Disks vm={vm} />
      <CdDrives vm={vm} />
      <NetworkCards vm={vm} />
      <Ports vm={vm} />
      <Passthrough vm={vm} />
    </>
  );
}

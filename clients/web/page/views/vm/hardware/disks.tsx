// The disks and CD drives of a VM.
import { create } from '@bufbuild/protobuf';
import { ArrowRightLeft, Disc3, HardDrive, ImagePlus } from 'lucide';
import { api } from '../../../api';
import { hosts } from '../../../cluster';
import { mebibytes, parseSize, typedSize } from '../../../format';
import {
  type Cdrom,
  CdromSchema,
  type Disk,
  DiskBus,
  DiskCache,
  DiskFormat,
  type DiskLocation,
  DiskSchema,
} from '../../../gen/spec_pb';
import type { Vm } from '../../../gen/vm_pb';
import { attempt } from '../../../notices';
import { FormDialog, open } from '../../../parts/dialog';
import { Check, Field, type FormState, Mistakes, asOptions, numbered, useForm, wrongNumber } from '../../../parts/form';
import { useLoaded } from '../../../parts/load';
import { Button } from '../../../parts/show';
import { isAdmin, me } from '../../../session';
import { volumeName } from '../../storage';
import { openChange } from '../change';
import { wrongSize } from '../fields';
import { Devices, freeName, named, removal, removeDevice, typedLimit } from './devices';

const BUSES = { [DiskBus.VIRTIO_BLK]: 'VirtIO', [DiskBus.VIRTIO_SCSI]: 'SCSI', [DiskBus.SATA]: 'SATA' };
const CACHES = {
  [DiskCache.NONE]: 'none (recommended)',
  [DiskCache.WRITEBACK]: 'write back',
  [DiskCache.WRITETHROUGH]: 'write through',
  [DiskCache.DIRECTSYNC]: 'direct sync',
  [DiskCache.UNSAFE]: 'unsafe: loses data in a crash',
};

const poolOf = ({ location }: Partial<Disk> = {}) =>
  location?.location.case === 'volume' ? location.location.value.pool : '';
const pathOf = (place?: DiskLocation) => (place?.location.case === 'path' ? place.location.value : '');
const poolsFor = (vm: Vm) => [
  ...new Set(hosts.value.flatMap((host) => (!vm.host || host.name === vm.host ? host.pools : []))),
];

const diskValues = ({
  sizeMb = 10_240n,
  bus = DiskBus.VIRTIO_BLK,
  cache = DiskCache.NONE,
  iops,
  bandwidthMb,
}: Partial<Disk> = {}) => ({
  size_mb: typedSize(sizeMb),
  bus: `${bus}`,
  cache: `${cache}`,
  iops: typedLimit(iops),
  bandwidth_mb: typedLimit(bandwidthMb),
});

type DiskValues = ReturnType<typeof diskValues>;

function diskFields({ size_mb, bus, cache, iops, bandwidth_mb }: DiskValues) {
  Mistakes.check({
    size_mb: wrongSize(size_mb),
    iops: wrongNumber(iops, 1e7),
    bandwidth_mb: wrongNumber(bandwidth_mb, 1e6),
  });
  return {
    sizeMb: parseSize(size_mb),
    bus: Number(bus),
    cache: Number(cache),
    iops: Number(iops),
    bandwidthMb: BigInt(bandwidth_mb),
  };
}

function Advanced({ form }: { form: Pick<FormState<DiskValues>, 'field'> }) {
  return (
    <details>
      <summary>Advanced</summary>
      <div class="row">
        <Field label="Bus" options={numbered(BUSES)} {...form.field('bus')} />
        <Field label="Cache" options={numbered(CACHES)} {...form.field('cache')} />
      </div>
      <div class="row">
        <Field label="IOPS limit" hint="Empty: no limit." {...form.field('iops')} />
        <Field label="Bandwidth limit (MiB/s)" {...form.field('bandwidth_mb')} />
      </div>
    </details>
  );
}

/** What a new disk can be made of. Each value is JSON with fields of the disk. */
async function diskSources(vm: Vm) {
  const { images } = await api.images.listImages({});
  const volumes = me.value?.only ? [] : (await api.volumes.listVolumes({})).volumes;
  const unused = volumes.filter(({ disk, keptAtMs, name }) => !disk && (keptAtMs || name.endsWith(vm.id)));
  const kept = new Map(
    unused.map((it) => {
      const source = {
        pool: it.pool,
        volume: volumeName(it),
        size: typedSize(it.sizeMb),
        keptFrom: it.keptAtMs ? it.name.split('.')[1] : '',
        isRaw: it.isRaw,
      };
      return [JSON.stringify(source), `unused volume ${volumeName(it)} (${mebibytes(it.sizeMb)})`];
    }),
  );
  const disks = isAdmin.value ? (await api.devices.listDevices({})).disks : [];
  for (const { path, host, model, serial, sizeMb, obstacle, vm: owner } of disks)
    if (!obstacle && !owner && (!vm.host || host === vm.host))
      kept.set(JSON.stringify({ path }), `whole disk ${model} ${serial} in ${host} (${mebibytes(sizeMb)})`);
  return { images: images.filter(({ iso }) => !iso).map(({ name }) => name), volumes: [...kept] };
}

const addDisk = (vm: Vm) =>
  openChange(vm, {
    title: 'Add a disk',
    action: 'Add',
    read: ({ disks: [first] }) => ({
      ...diskValues({ bus: first?.bus }),
      pool: poolOf(first) || 'default',
      source: '{}',
      image: '',
    }),
    write(spec, values, { generation }) {
      const name = freeName(spec, 'disk', spec.disks.length);
      const { path } = JSON.parse(values.source);
      if (path) {
        const location = { location: { case: 'path' as const, value: path } };
        return spec.disks.push(create(DiskSchema, { name, location, ...diskFields(values), sizeMb: 0n }));
      }
      // The volume of a removed disk still exists, so each new one has another name.
      const fresh = `${spec.name.slice(0, 45)}-${name}-${generation + 1n}`;
      const { pool = values.pool, volume = fresh, size = values.size_mb, isRaw, ...source } = JSON.parse(values.source);
      const location = { location: { case: 'volume', value: { pool, volume } } };
      const image = volume === fresh || isRaw ? '' : values.image;
      const format = isRaw ? DiskFormat.RAW : DiskFormat.QCOW2;
      spec.disks.push(
        create(DiskSchema, { name, location, format, image, ...source, ...diskFields({ ...values, size_mb: size }) }),
      );
    },
    Fields({ form, vm }) {
      const { images = [], volumes = [] } = useLoaded(() => diskSources(vm), [], 30_000).data ?? {};
      const copies = images.map((image) => [JSON.stringify({ image }), `copy of image ${image}`] as const);
      const { volume, isRaw, path } = JSON.parse(form.values.source);
      return (
        <>
          <Field label="Content" options={[['{}', 'empty'], ...copies, ...volumes]} {...form.field('source')} />
          {volume && !isRaw && (
            <Field
              label="Originally created from"
              options={asOptions(images, 'no image')}
              hint="Such a volume holds only the changes to its image, and cannot be opened without it."
              {...form.field('image')}
            />
          )}
          {path && (
            <p>The VM can overwrite all data on this disk, and can then run only on this host, without replicas.</p>
          )}
          {!volume && !path && (
            <div class="row">
              <Field label="Size" hint="Such as 500M or 32G." {...form.field('size_mb')} />
              <Field label="Pool" options={asOptions(poolsFor(vm))} {...form.field('pool')} />
            </div>
          )}
          <Advanced form={form} />
          {vm.replication && (
            <p class="muted">The VM is unprotected for a moment, until its replica has the new disk.</p>
          )}
        </>
      );
    },
  });

const editDisk = (vm: Vm, name: string) =>
  openChange(vm, {
    title: `Disk ${name}`,
    exists: (spec) => !!named(spec.disks, name),
    read: (spec) => diskValues(named(spec.disks, name)),
    write: (spec, values) => Object.assign(named(spec.disks, name) ?? {}, diskFields(values)),
    Fields: ({ form }) => (
      <>
        <Field
          label="Size"
          hint="It can only grow. Extend the partition in the guest afterwards."
          {...form.field('size_mb')}
        />
        <Advanced form={form} />
      </>
    ),
  });

function MoveDisk({ vm, disk }: { vm: Vm; disk: Disk }) {
  const others = poolsFor(vm).filter((pool) => pool !== poolOf(disk));
  const form = useForm({ pool: others[0] ?? '', unprotected: '' });
  return (
    <FormDialog
      title={`Move disk ${disk.name}`}
      form={form}
      action="Move"
      send={({ pool, unprotected }) =>
        api.volumes.moveVmDisks({ id: vm.id, pool, disks: [disk.name], allowUnprotected: !!unprotected })
      }
    >
      <p>The VM keeps running, but has to be stopped for a move into or out of Ceph.</p>
      <Field label="Destination pool" options={asOptions(others)} {...form.field('pool')} />
      <Check
        label="Accept that a replicated VM is not protected until its new replica is in sync"
        {...form.field('unprotected')}
      />
    </FormDialog>
  );
}

function SaveAsImage({ vm, disk }: { vm: Vm; disk: string }) {
  const form = useForm({ name: '', snapshot: '' });
  const snapshots = useLoaded(() => api.snapshots.listSnapshots({ id: vm.id })).data?.snapshots ?? [];
  return (
    <FormDialog
      title={`Save disk ${disk} as an image`}
      form={form}
      action="Create image"
      send={(values) => api.images.createImage({ vm: vm.id, disk, ...values })}
    >
      <p>New VMs can then be created from it, as from a template. All users see it.</p>
      <Field label="Name" {...form.field('name')} />
      <Field
        label="From"
        options={asOptions(
          snapshots.map(({ name }) => name),
          'the current disk (the VM must be stopped)',
        )}
        {...form.field('snapshot')}
      />
    </FormDialog>
  );
}

export function Disks({ vm }: { vm: Vm }) {
  const kept =
    'Unmount it in the guest first. Its data stays as an unused volume, which you can add again, or delete under Storage.';
  const actions = (disk: Disk) => [
    !!poolOf(disk) &&
      poolsFor(vm).length > 1 && {
        label: 'Move to another pool…',
        icon: ArrowRightLeft,
        run: () => open(<MoveDisk vm={vm} disk={disk} />),
      },
    { label: 'Save as an image…', icon: ImagePlus, run: () => open(<SaveAsImage vm={vm} disk={disk.name} />) },
    removal(() => removeDevice(vm, 'disks', disk.name, kept)),
  ];
  return (
    <Devices<Disk>
      title="Disks"
      icon={HardDrive}
      add={['Add a disk', () => addDisk(vm)]}
      items={vm.spec?.disks}
      columns={{
        Size: ({ sizeMb }) => mebibytes(sizeMb),
        Pool: (disk) => poolOf(disk) || pathOf(disk.location),
        Bus: ({ bus }) => BUSES[bus],
        Image: ({ image }) => image,
      }}
      buttons={({ name }) => (
        <Button label={`Resize or edit ${name}`} onClick={() => editDisk(vm, name)}>
          Resize or edit…
        </Button>
      )}
      menu={actions}
    />
  );
}

/** Without a drive, one is added. */
const insertDisc = (vm: Vm, drive?: string) =>
  openChange(vm, {
    title: drive ? `Disc in ${drive}` : 'Add a CD drive',
    action: drive ? 'Save' : 'Add',
    exists: (spec) => !drive || !!named(spec.cdroms, drive),
    read: (spec) => ({ iso: named(spec.cdroms, drive)?.iso ?? '' }),
    write(spec, { iso }) {
      const existing = named(spec.cdroms, drive);
      if (!existing) spec.cdroms.push(create(CdromSchema, { name: freeName(spec, 'cd', 0), iso }));
      else if (existing.iso !== iso) Object.assign(existing, { iso, image: undefined });
    },
    Fields({ form }) {
      const isos = useLoaded(() => api.images.listImages({})).data?.images.filter(({ iso }) => iso) ?? [];
      return (
        <Field
          label="ISO image"
          options={asOptions(
            isos.map(({ name }) => name),
            'no disc',
          )}
          hint="Upload more under Images."
          {...form.field('iso')}
        />
      );
    },
  });

export function CdDrives({ vm }: { vm: Vm }) {
  function eject(name: string) {
    const cdroms = vm.spec?.cdroms.map((drive) => (drive.name === name ? { name } : drive));
    const request = { id: vm.id, spec: { cdroms }, updateMask: { paths: ['cdroms'] }, generation: vm.generation };
    return attempt(`eject the disc in ${name}`, () => api.vms.updateVm(request));
  }
  return (
    <Devices<Cdrom>
      title="CD drives"
      icon={Disc3}
      add={['Add a CD drive', () => insertDisc(vm)]}
      items={vm.spec?.cdroms}
      columns={{ Disc: ({ iso, image }) => iso || pathOf(image) || <span class="muted">empty</span> }}
      buttons={({ name, image }) => (
        <>
          {image && (
            <Button label={`Eject ${name}`} onClick={() => eject(name)}>
              Eject
            </Button>
          )}
          <Button label={`Insert a disc into ${name}`} onClick={() => insertDisc(vm, name)}>
            Insert a disc…
          </Button>
        </>
      )}
      menu={({ name }) => [removal(() => removeDevice(vm, 'cdroms', name, 'The ISO image is kept.'))]}
    />
  );
}

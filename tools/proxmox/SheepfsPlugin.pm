# The storage type `sheepfs` of Proxmox VE 8 and 9: see docs/guide/proxmox.md.
#
# sheepctl makes most changes to a disk. Its start costs half a second, so the mount answers what
# Proxmox VE polls, and takes the snapshots, for which a VM is stopped.
#
# Always holds:
# - No code here touches the mount in the caller's process: a mount without a process blocks.
#   Inherited methods do, for ISO images for example; Proxmox VE activates the storage first.
# - A new disk or snapshot is new. Nothing that exists is adopted or replaced.
# - A disk is taken only from a holder that nobody hears, and not for the guest of another node.
# - Sizes, names and paths that are returned are untainted: the daemons run with `perl -T`.
package PVE::Storage::Custom::SheepfsPlugin;

use v5.36;

use Errno qw(EEXIST ENOENT);
use File::Basename qw(dirname);
use File::Path qw(make_path);
use File::Spec;
use Filesys::Df ();
use IO::Select;
use JSON::PP ();
use List::Util qw(any first min);
use POSIX ();
use Storable ();
use Time::HiRes qw(clock_gettime CLOCK_MONOTONIC);

use PVE::Cluster ();
use PVE::INotify ();
use PVE::Tools ();

use base qw(PVE::Storage::Plugin);

use constant NEWEST_API => 15;
use constant XATTR_CREATE => 1;

# Variables, so that tests on a busy machine can change them. Proxmox VE aborts a call that holds
# its storage lock for 60 s.
our $STATUS_S = 2;      # until the storage counts as inactive, as with the type `dir`
our $MOUNT_S = 10;      # for any other answer of the mount, such as a listing
our $SHOWN_S = 5;       # until the mount shows a change
our $RELEASE_S = 10;    # until a guest that has just stopped has let go of its disk
our $SHEEPCTL_S = 40;
our $LOCK_S = 600;      # for the storage lock, in place of 10 s

push @PVE::Storage::Plugin::SHARED_STORAGE, 'sheepfs';

# -- helpers ---------------------------------------------------------------------------------------

my sub now () { return clock_gettime(CLOCK_MONOTONIC) }

my sub checked ($what, $text, $pattern) {
    return $1 if ($text // '') =~ /\A($pattern)\z/;
    die "sheepfs: invalid $what '" . ($text // '') . "'\n";
}

my sub tag_of ($snap) { return checked('snapshot name', $snap, qr/\w[\w-]*/a) }

my sub bytes_of ($size, $unit) {
    return sprintf('%.0f', POSIX::ceil(checked('size', $size, qr/\d+(?:\.\d+)?/a) * $unit));
}

# -- the mount -------------------------------------------------------------------------------------

# Return a path's name in the cluster. Reads only the kernel's table of mounts.
my sub name_of ($path) {
    $path = File::Spec->canonpath($path);
    open(my $table, '<', '/proc/self/mountinfo') or die "cannot read the table of mounts: $!\n";
    my $name;
    my $longest = -1;
    while (my $line = <$table>) {
        my ($root, $point, $type, $source) = $line =~ /\A(?:\S+ ){3}(\S+) (\S+) .*? - (\S+) (\S*)/
            or next;
        s{/\z}{} for $root, $point;
        next if length($point) < $longest || index("$path/", "$point/") != 0;
        $longest = length($point);
        my $is_ours = $type =~ /\Afuse\./ && $source eq 'sheepfs';
        $name = $is_ours ? ($root . substr($path, $longest)) =~ s{\A/}{}r : undef;
    }
    return $name // die "'$path' is not in a sheepfs mount\n";
}

my sub answer_and_exit ($pipe, $timeout_s, $work) {
    eval {
        local $SIG{ALRM} = 'DEFAULT';
        alarm POSIX::ceil($timeout_s) + 1;
        # If it gets stuck, it must not keep the caller's locks and connections.
        POSIX::close($_) for grep { $_ != fileno($pipe) } map { /(\d+)\z/ } glob('/proc/self/fd/*');
        my $answer = eval { +{ results => [$work->()] } } // { error => "$@" };
        print {$pipe} Storable::freeze($answer);
        close($pipe);
    };
    POSIX::_exit(0);
}

# Run $work in another process and return its results, or die after $timeout_s.
#
# Not Proxmox's run_fork_with_timeout, which waits for its child: even SIGKILL does not end a
# process whose request the mount has read. This one is a grandchild, for which nobody waits.
my sub in_mount ($path, $timeout_s, $work) {
    name_of($path);
    pipe(my $reader, my $writer) or die "pipe failed: $!\n";
    my $child = fork() // die "fork failed: $!\n";
    if (!$child) {
        POSIX::_exit(0) if fork() // 1;
        answer_and_exit($writer, $timeout_s, $work);
    }
    close($writer);
    waitpid($child, 0);

    my ($frozen, $deadline) = ('', now() + $timeout_s);
    while (1) {
        my $left_s = $deadline - now();
        die "the sheepfs mount does not answer for '$path' within $timeout_s s\n" if $left_s <= 0;
        next if !IO::Select->new($reader)->can_read($left_s);
        last if !sysread($reader, $frozen, 1 << 16, length($frozen));
    }
    my ($untainted) = $frozen =~ /\A(.*)\z/s;
    my $answer = eval { Storable::thaw($untainted) } // die "cannot look at '$path'\n";
    die $answer->{error} if defined($answer->{error});
    return $answer->{results}->@*;
}

# Return what is known of a file, or nothing if it is not there. Only within in_mount.
my sub facts_of ($path) {
    my ($id, $size, $ctime, $blocks) = (stat($path))[1, 7, 10, 12];
    return { id => $id, size => $size, used => $blocks * 512, ctime => $ctime } if defined($id);
    return if $! == ENOENT || $!{ESTALE};
    die "cannot look at '$path': $!\n";
}

# Return the names in a folder, which may be missing. Only within in_mount.
my sub names_in ($folder) {
    my $listing;
    return readdir($listing) if opendir($listing, $folder);
    return if $! == ENOENT || $!{ENOTDIR} || $!{ESTALE};
    die "cannot list '$folder': $!\n";
}

# Return whether a file's facts come to satisfy $is_right. A mount shows what sheepctl and other
# hosts have changed up to 2 s later, while Proxmox VE uses a path at once.
my sub comes_to ($path, $is_right) {
    my $wait = sub {
        my $deadline = now() + $SHOWN_S;
        until ($is_right->(scalar(facts_of($path)))) {
            return 0 if now() > $deadline;
            Time::HiRes::sleep(0.05);
        }
        return 1;
    };
    return (in_mount($path, $SHOWN_S + $MOUNT_S, $wait))[0];
}

my sub await_shown ($path, %wanted) {
    my $is_right = sub ($facts) { $facts && !any { $facts->{$_} != $wanted{$_} } keys %wanted };
    comes_to($path, $is_right)
        or die "the mount does not show '$path' as sheepctl does:"
        . " is it of the cluster in /etc/default/sheepfs?\n";
    return;
}

my sub await_gone ($path) {
    comes_to($path, sub ($facts) { !$facts }) or die "the mount still shows '$path'\n";
    return;
}

# -- sheepctl --------------------------------------------------------------------------------------

# Return sheepctl's answer, or undef and its error (docs/reference/python.md#handle-errors).
my sub attempt ($words, %how) {
    my ($output, $errors) = ('', '');
    my $exit_code = PVE::Tools::run_command(
        ['sheepctl', @$words, '--json'],
        outfunc => sub ($line, @) { $output .= "$line\n" },
        errfunc => sub ($line, @) { $errors .= "$line\n" },
        noerr => 1,
        timeout => $SHEEPCTL_S,
        %how,
    );
    my $answer = eval { JSON::PP->new->decode($output) };
    return ($answer, undef) if $answer && $exit_code == 0;
    return (undef, $answer->{error}) if ref($answer) eq 'HASH' && $answer->{error};
    chomp($errors);
    my $message = "sheepctl @$words failed: " . ($errors || 'it gave no answer');
    return (undef, { code => 'failed', message => $message });
}

my sub fail ($error) { die "sheepfs: $error->{message}\n" }

my sub sheepctl (@words) {
    my $deadline = now() + $RELEASE_S;
    while (1) {
        my ($answer, $error) = attempt(\@words);
        return $answer if !$error;
        fail($error) if $error->{code} ne 'in_use' || now() > $deadline;
        Time::HiRes::sleep(0.5);
    }
}

# Return a disk's record, if it exists, once the mount shows that same disk. So a mount of another
# cluster than sheepctl's cannot make a disk of the same name there lose data.
my sub record_of ($path) {
    my $name = name_of($path);
    my ($disks, $error) = attempt(['vdi', 'list', dirname($name)]);
    fail($error) if $error && $error->{code} ne 'not_found';
    my $record = first { $_->{name} eq $name } @{ $disks // [] };
    await_shown($path, id => $record->{id}) if $record;
    return $record;
}

# Like name_of, for a disk that is about to be changed.
my sub verified_name_of ($path) {
    record_of($path);
    return name_of($path);
}

my sub copies_of ($scfg) {
    return () if !defined $scfg->{'sheepfs-copies'};
    return ('--copies', checked('number of copies', $scfg->{'sheepfs-copies'}, qr/[1-5]/));
}

my sub class_of ($scfg) {
    return () if !defined $scfg->{'sheepfs-class'};
    return ('--class', checked('device class', $scfg->{'sheepfs-class'}, qr/(?:ssd|hdd|any)/));
}

# -- names -----------------------------------------------------------------------------------------

my sub disk_path ($class, $scfg, $volname, $snap = undef) {
    my ($vtype) = $class->parse_volname($volname);
    die "'$volname' is not a disk\n" if $vtype ne 'images';
    return scalar($class->filesystem_path($scfg, $volname, $snap));
}

# The disk of an OVA archive, which is kept in its own format until Proxmox VE has converted it.
my $UNPACKED = qr/vm-\d+-import-\d+\.(?:vmdk|qcow2)/a;

my sub volname_of ($vmid, $name) {
    $vmid = checked('VM id', $vmid, qr/\d+/a);
    return "$vmid/$1" if $name =~ /\A((?:vm|base)-$vmid-[\w.+-]+\.raw)\z/a;
    die "illegal name '$name': use 'vm-$vmid-*.raw'\n";
}

# Call $make with the path for a new disk until it returns no error. Return the volume's name and
# sheepctl's answer. Without $name, one is chosen.
my sub with_new_name ($class, $storeid, $scfg, $vmid, $name, $make) {
    my @disks = $name ? () : $class->list_images($storeid, $scfg, $vmid)->@*;
    my %taken = map { $_->{volid} =~ /-disk-(\d+)\.raw\z/ ? ($1 => 1) : () } @disks;
    for my $number (grep { !$taken{$_} } 0 .. 1023) {
        my $volname = volname_of($vmid, $name || "vm-$vmid-disk-$number.raw");
        my ($answer, $error) = $make->(disk_path($class, $scfg, $volname));
        return ($volname, $answer) if !$error;
        # The listing lacks what another host has just made, and names that snapshots reserve.
        fail($error) if $name || $error->{code} ne 'exists';
    }
    die "VM $vmid has no free disk name in storage '$storeid'\n";
}

# -- the storage -----------------------------------------------------------------------------------
# Each method ignores further arguments, which new versions of the API add.

# Proxmox VE refuses a higher version than its own, and warns of a lower one at every command.
sub api (@) { return min(PVE::Storage::APIVER(), NEWEST_API) }

sub type (@) { return 'sheepfs' }

sub plugindata (@) {
    return {
        content => [{ images => 1, rootdir => 1, iso => 1 }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

sub properties (@) {
    return {
        # All plugins share one namespace, in which a duplicate stops every storage.
        'sheepfs-copies' => {
            description => 'Number of copies of new disks, except linked clones.'
                . ' Default: that of the sheepfs cluster.',
            type => 'integer',
            minimum => 1,
            maximum => 5,
        },
        'sheepfs-class' => {
            description => 'Kind of drives that store new disks, except linked clones.'
                . " Default: that of the storage's folder.",
            type => 'string',
            enum => [qw(ssd hdd any)],
        },
    };
}

sub options (@) {
    my @optional = qw(sheepfs-copies content format nodes shared disable bwlimit);
    my %fixed = (path => { fixed => 1 }, 'sheepfs-class' => { fixed => 1, optional => 1 });
    return { %fixed, map { $_ => { optional => 1 } } @optional };
}

sub check_config ($class, @arguments) {
    my $config = $class->SUPER::check_config(@arguments);
    if (defined(my $path = $config->{path})) {
        $config->{path} = checked('path', File::Spec->canonpath($path), qr{(?:/\w[\w.-]*)+}a);
    }
    return $config;
}

sub on_add_hook ($class, $storeid, $scfg, @) {
    my (undef, $device_class) = class_of($scfg);
    # `status` asks df, which shows the space of the default class of the storage's folder.
    sheepctl('vdi', 'default-class', '/' . name_of($scfg->{path}), $device_class) if $device_class;
    return;
}

# Calls that come at once queue: clones of one template must take turns to hold it anyway.
sub cluster_lock_storage ($class, $storeid, $shared, $timeout_s, @work) {
    return $class->SUPER::cluster_lock_storage($storeid, $shared, $timeout_s || $LOCK_S, @work);
}

sub get_identity (@) {
    return checked('cluster id', sheepctl('cluster', 'status')->{uuid}, qr/[0-9a-f-]+/);
}

sub activate_storage ($class, $storeid, $scfg, @) {
    my $images = $class->get_subdir($scfg, 'images');
    # Must not create `content`: `pvesm add` would save it as "none", which cannot be parsed.
    my $has_isos = ($scfg->{content} // {})->{iso};
    my @folders = ($images, $has_isos ? $class->get_subdir($scfg, 'iso') : ());
    my $prepare = sub {
        make_path(@folders, { error => \my $errors });
        die "cannot create '$_': @{[map { values %$_ } @$errors]}\n" for grep { !-d } @folders;
        # Proxmox's QEMU takes no locks. On the folder it covers disks that others made, too.
        # An administrator's `off` stays.
        PVE::Tools::setxattr($images, 'user.sheepfs.handover', 'on', XATTR_CREATE)
            or $! == EEXIST
            or die "cannot switch hand-over on for '$images': $!\n";
    };
    eval { in_mount($scfg->{path}, $STATUS_S, $prepare); 1 }
        or die "unable to activate storage '$storeid' - $@";
    return;
}

sub status ($class, $storeid, $scfg, @) {
    my $path = $scfg->{path};
    my ($space) = eval { in_mount($path, $STATUS_S, sub { Filesys::Df::df($path, 1) }) };
    warn $@ if $@;
    return (0, 0, 0, 0) if !$space || !$space->{blocks};
    return ($space->@{qw(blocks bavail used)}, 1);
}

sub list_images ($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my $images = $class->get_subdir($scfg, 'images');
    my %wanted = map { $_ => 1 } @{ $vollist // [] };
    my $list = sub {
        my @found;
        my @owners = defined($vmid) && !$vollist ? $vmid : names_in($images);
        for my $owner (grep { /\A\d+\z/a } @owners) {
            for my $name (grep { /\A(?:[^@\s]+\.raw|$UNPACKED)\z/ } names_in("$images/$owner")) {
                my $volid = "$storeid:$owner/$name";
                next if $vollist && !$wanted{$volid};
                my $facts = facts_of("$images/$owner/$name") or next;
                delete $facts->{id};
                my ($format) = $name =~ /(\w+)\z/;
                push @found, { %$facts, volid => $volid, vmid => $owner, format => $format };
            }
        }
        return \@found;
    };
    return (in_mount($images, $MOUNT_S, $list))[0];
}

# -- disks -----------------------------------------------------------------------------------------

sub filesystem_path ($class, $scfg, $volname, $snap = undef, @) {
    my ($path, $vmid, $vtype) = $class->SUPER::filesystem_path($scfg, $volname);
    die "'$volname' is a snapshot, not a volume\n" if $volname =~ /@/;
    if (length($snap // '')) {
        my $tag = tag_of($snap);
        $path =~ s/\.raw\z/\@$tag.raw/ or die "only raw disks have snapshots on sheepfs\n";
    }
    return wantarray ? ($path, $vmid, $vtype) : $path;
}

# A node that is cut off looks dead, but HA moves a guest only after it has fenced the node.
my sub take_from_dead_node ($path, $vmid) {
    my $guests = (PVE::Cluster::get_vmlist() // {})->{ids} // {};
    # A disk whose owner does not exist may be used by any guest, if there is one.
    return if %$guests && ($guests->{$vmid} // { node => '' })->{node} ne PVE::INotify::nodename();
    # If this mount was restarted, an open waits until it holds its guests' disks again.
    in_mount($path, $MOUNT_S, sub { open(my $disk, '<', $path) or die "cannot open it: $!\n" });
    my $done = sheepctl('vdi', 'unlock', name_of($path), '--exact', '--if-silent');
    warn "sheepfs: took '$path' from $done->{taken_from}\n" if $done->{taken_from};
    return;
}

sub activate_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my ($path, $vmid, $vtype) = $class->filesystem_path($scfg, $volname, $snap);
    comes_to($path, sub ($facts) { $facts })
        or die "volume '$storeid:$volname" . ($snap ? "\@$snap" : '') . "' does not exist\n";
    return if $snap || $vtype ne 'images' || ($class->parse_volname($volname))[5];
    # The guest can start all the same: its first write takes the disk, too.
    eval { take_from_dead_node($path, $vmid); 1 } or warn "cannot check who holds '$volname': $@";
    return;
}

sub volume_size_info ($class, $scfg, $storeid, $volname, $timeout_s = undef, @) {
    my $path = $class->filesystem_path($scfg, $volname);
    my ($facts) = in_mount($path, $timeout_s || $MOUNT_S, sub { facts_of($path) });
    return if !$facts;
    # The disk of an archive, or what a storage of the type `dir` has left behind.
    return $class->SUPER::volume_size_info($scfg, $storeid, $volname, $timeout_s)
        if ($class->parse_volname($volname))[6] ne 'raw';
    my ($size, $used, $ctime) = $facts->@{qw(size used ctime)};
    return wantarray ? ($size, 'raw', $used, undef, $ctime) : $size;
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, @rest) {
    my ($snap, undef, $options) = @rest;
    my %states = (
        snapshot => 'current snap',
        clone => 'base snap',
        template => 'current',
        copy => 'base current snap',
        sparseinit => 'base current',
        rename => 'current',
    );
    my ($vtype, $is_base, $format) = ($class->parse_volname($volname))[0, 5, 6];
    return $feature eq 'copy' && !$snap ? 1 : 0 if $vtype ne 'images' || $format ne 'raw';
    my $formats = $options->{valid_target_formats} // ['raw'];
    return 0 if $feature eq 'clone' && !any { $_ eq 'raw' } @$formats;
    my $state = $snap ? 'snap' : $is_base ? 'base' : 'current';
    return ($states{$feature} // '') =~ /\b$state\b/ ? 1 : 0;
}

# An import unpacks a disk into a folder `tmp_*` of its VM, asks for a nameless volume of 1 MiB in
# the same format, and renames the disk over that. See PVE::GuestImport.
my sub is_for_import ($class, $scfg, $vmid, $format, $name, $size_kib) {
    return 0 if $name || $size_kib != 1024 || !any { $_ eq $format } qw(vmdk qcow2);
    my $folder = $class->get_subdir($scfg, 'images') . '/' . checked('VM id', $vmid, qr/\d+/a);
    return any { /\Atmp/ } in_mount($folder, $MOUNT_S, sub { names_in($folder) });
}

my sub reserve_import_name ($class, $scfg, $vmid, $format) {
    $vmid = checked('VM id', $vmid, qr/\d+/a);
    for my $number (0 .. 1023) {
        my $name = checked('name', "vm-$vmid-import-$number.$format", $UNPACKED);
        my $path = $class->get_subdir($scfg, 'images') . "/$vmid/$name";
        my $create = sub {
            return 1 if sysopen(my $file, $path, POSIX::O_CREAT | POSIX::O_EXCL, 0600);
            return 0 if $! == EEXIST;
            die "cannot create '$path': $!\n";
        };
        return "$vmid/$name" if (in_mount($path, $MOUNT_S, $create))[0];
    }
    die "VM $vmid has no free name for an import\n";
}

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $name, $size_kib, @) {
    return reserve_import_name($class, $scfg, $vmid, $format)
        if is_for_import($class, $scfg, $vmid, $format, $name, $size_kib);
    # Asked for as qcow2 on every storage with a path. Proxmox VE goes by the name that it gets.
    $format = 'raw' if $format eq 'qcow2' && $name && $name =~ s/-cloudinit\K\.qcow2\z/.raw/;
    die "sheepfs stores only raw disks, not '$format'\n" if $format ne 'raw';
    my @how = (bytes_of($size_kib, 1024), copies_of($scfg), class_of($scfg), '--exact');
    my $create = sub ($path) { attempt(['vdi', 'create', name_of($path), @how]) };
    my ($volname, $made) = with_new_name($class, $storeid, $scfg, $vmid, $name, $create);
    await_shown(disk_path($class, $scfg, $volname), id => $made->{id});
    return $volname;
}

# The clone's name does not mention its source, which may be deleted before it.
sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snap = undef, @) {
    die "only raw disks can be cloned on sheepfs\n" if $volname !~ /\.raw\z/;
    my $source = name_of(disk_path($class, $scfg, $volname, $snap));
    my $clone = sub ($path) { attempt(['vdi', 'clone', $source, name_of($path), '--exact']) };
    my ($new, $made) = with_new_name($class, $storeid, $scfg, $vmid, undef, $clone);
    await_shown(disk_path($class, $scfg, $new), id => $made->{id});
    return $new;
}

sub create_base ($class, $storeid, $scfg, $volname, @) {
    my $old = disk_path($class, $scfg, $volname);
    my (undef, $name, $vmid) = $class->parse_volname($volname);
    $name =~ s/\Avm-/base-/ or die "'$volname' cannot become a template\n";
    my $base = volname_of($vmid, $name);
    my $new = disk_path($class, $scfg, $base);
    my (undef, $error) =
        attempt(['vdi', 'rename', verified_name_of($old), name_of($new), '--exact']);
    # An earlier call may have ended before Proxmox VE recorded the new name.
    fail($error) if $error && !($error->{code} eq 'not_found' && record_of($new));
    await_shown($new);
    in_mount($new, $MOUNT_S, sub { chmod(0400, $new) or die "cannot protect '$new': $!\n" });
    return $base;
}

sub rename_volume ($class, $scfg, $storeid, $volname, $vmid = undef, $name = undef, @) {
    die "only raw disks can be renamed on sheepfs\n" if $volname !~ /\.raw\z/;
    my $old = verified_name_of(disk_path($class, $scfg, $volname));
    $vmid ||= ($class->parse_volname($volname))[2];
    my $rename = sub ($path) { attempt(['vdi', 'rename', $old, name_of($path), '--exact']) };
    my ($new) = with_new_name($class, $storeid, $scfg, $vmid, $name, $rename);
    await_shown(disk_path($class, $scfg, $new));
    return "$storeid:$new";
}

sub volume_resize ($class, $scfg, $storeid, $volname, $size, $running = 0, $snap = undef, @) {
    die "a snapshot cannot be resized\n" if $snap;
    die "only raw disks can be resized on sheepfs\n" if $volname !~ /\.raw\z/;
    return 1 if $running;    # QEMU's block_resize follows.
    my ($path, $bytes) = (disk_path($class, $scfg, $volname), bytes_of($size, 1));
    sheepctl('vdi', 'resize', verified_name_of($path), $bytes, '--exact');
    await_shown($path, size => $bytes);
    return;
}

# The type `dir` makes linked clones as qcow2 files, which need their template and are not listed.
my sub refuse_beside_qcow2 ($images) {
    my $find = sub {
        my @owners = grep { /\A\d+\z/a } names_in($images);
        my @names = map { names_in("$images/$_") } @owners;
        return grep { /\A[^@]+\.qcow2\z/ && !/\A$UNPACKED\z/ } @names;
    };
    my ($found) = in_mount($images, $MOUNT_S, $find);
    die "'$found' may be a linked clone of this template: convert it to raw first\n" if $found;
    return;
}

sub free_image ($class, $storeid, $scfg, $volname, @rest) {
    my ($vtype, $is_base) = ($class->parse_volname($volname))[0, 5];
    return $class->SUPER::free_image($storeid, $scfg, $volname, @rest) if $vtype ne 'images';
    refuse_beside_qcow2($class->get_subdir($scfg, 'images')) if $is_base;
    my $path = disk_path($class, $scfg, $volname);
    my $name = verified_name_of($path);
    # Nobody wants the temporary files of a backup or an import back from the trash.
    my @now = $volname =~ m{/(?:vm-\d+-fleece-\d+\.raw|$UNPACKED)\z} ? '--now' : ();
    sheepctl('vdi', 'delete', $name, qw(--exact --with-snapshots --missing-ok), @now);
    await_gone($path);
    in_mount($path, $MOUNT_S, sub { rmdir(dirname($path)) });
    return undef;
}

# -- snapshots -------------------------------------------------------------------------------------

sub volume_snapshot_needs_fsfreeze (@) { return 1 }

# The guest is frozen meanwhile, so activate_volume waits for the snapshot's file instead.
sub volume_snapshot ($class, $scfg, $storeid, $volname, $snap, @) {
    die "only raw disks have snapshots on sheepfs\n" if $volname !~ /\.raw\z/;
    my ($path, $tag) = (disk_path($class, $scfg, $volname), tag_of($snap));
    my $take = sub { PVE::Tools::setxattr($path, 'sheepfs.snapshot', $tag, 0) ? 1 : 0 };
    return if (in_mount($path, $SHEEPCTL_S, $take))[0];
    # The mount is of an older version, or has refused, and only sheepctl can say why.
    sheepctl('vdi', 'snapshot', name_of($path), '--tag', $tag, '--exact');
    return;
}

# Proxmox VE asks this for all disks before it stops the guest and rolls the first one back.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snap, @) {
    $class->activate_volume($storeid, $scfg, $volname, tag_of($snap));
    return 1;
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snap, @) {
    my ($path, $tag) = (disk_path($class, $scfg, $volname), tag_of($snap));
    my $done = sheepctl('vdi', 'rollback', verified_name_of($path), $tag, '--exact');
    await_shown($path, size => $done->{size});
    return;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snap, @) {
    my $path = disk_path($class, $scfg, $volname, tag_of($snap));
    record_of(disk_path($class, $scfg, $volname));
    sheepctl('snapshot', 'delete', name_of($path), '--exact', '--missing-ok');
    # Each backup of a container reuses one name, which must not show the old data.
    await_gone($path);
    return;
}

sub rename_snapshot ($class, $scfg, $storeid, $volname, $old, $new, @) {
    die "'current' is not a snapshot\n" if any { $_ eq 'current' } $old, $new;
    my $path = disk_path($class, $scfg, $volname, tag_of($old));
    record_of(disk_path($class, $scfg, $volname));
    sheepctl('snapshot', 'rename', name_of($path), tag_of($new), '--exact');
    await_gone($path);
    return;
}

# -- streams ---------------------------------------------------------------------------------------

my sub check_stream ($volname, $format, $with_snapshots) {
    die "sheepfs transfers only raw disks, as 'raw+size' and without snapshots\n"
        if $volname !~ /\.raw\z/ || $format ne 'raw+size' || $with_snapshots;
    return;
}

sub volume_export ($class, @arguments) {
    my ($scfg, $storeid, $fh, $volname, $format, $snap, $base_snap, $with_snapshots) = @arguments;
    return $class->SUPER::volume_export(@arguments)
        if ($class->parse_volname($volname))[0] ne 'images';
    check_stream($volname, $format, $snap || $base_snap || $with_snapshots);
    my $path = disk_path($class, $scfg, $volname);
    my $record = record_of($path) // die "volume '$storeid:$volname' does not exist\n";
    PVE::Storage::Plugin::write_common_header($fh, $record->{size});
    PVE::Tools::run_command(
        ['sheepctl', 'vdi', 'export', name_of($path), '-', '--exact'],
        output => '>&' . fileno($fh),
        errmsg => "export of '$storeid:$volname' failed",
    );
    return;
}

# The inherited one neither flushes nor notices a stream that ends early.
sub volume_import ($class, @arguments) {
    my ($scfg, $storeid, $fh, $volname, $format, undef, $base_snap, $with_snapshots, $may_rename) =
        @arguments;
    my ($vtype, $name, $vmid) = $class->parse_volname($volname);
    return $class->SUPER::volume_import(@arguments) if $vtype ne 'images';
    check_stream($volname, $format, $base_snap || $with_snapshots);
    if (record_of(disk_path($class, $scfg, $volname))) {
        die "volume '$storeid:$volname' already exists\n" if !$may_rename;
        $name = undef;
    }
    my $size = PVE::Storage::Plugin::read_common_header($fh);
    my $import = sub ($path) {
        my @words = (qw(vdi import -), name_of($path), qw(--format raw --exact), copies_of($scfg));
        push @words, class_of($scfg);
        my ($answer, $error) = attempt(\@words, input => '<&' . fileno($fh), timeout => 0);
        fail($error) if $error;    # The stream is used up: no other name can be tried.
        return $answer;
    };
    my ($new, $made) = with_new_name($class, $storeid, $scfg, $vmid, $name, $import);
    my $path = disk_path($class, $scfg, $new);
    if ($made->{size} != $size) {
        sheepctl('vdi', 'delete', name_of($path), '--exact', '--now');
        die "the stream has $made->{size} bytes instead of $size\n";
    }
    await_shown($path, size => $size);
    return "$storeid:$new";
}

1;

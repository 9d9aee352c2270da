package PVE::Tools;

use v5.36;

use File::Temp qw(tempfile);
use POSIX ();

require 'syscall.ph';

sub setxattr ($path, $name, $value, $flags) {
    return syscall(SYS_setxattr(), $path, $name, $value, length($value), $flags) == 0;
}

# Lines reach outfunc and errfunc tainted, which is stricter than Proxmox VE is. No timeout.
sub run_command ($command, %how) {
    my ($output, $errors) = map { scalar(tempfile()) } 1, 2;
    my $child = fork() // die "fork failed: $!\n";
    if (!$child) {
        eval {
            $how{input} ? open(STDIN, $how{input}) : open(STDIN, '<', '/dev/null');
            $how{output} ? open(STDOUT, $how{output}) : open(STDOUT, '>&', $output);
            open(STDERR, '>&', $errors);
            exec { $command->[0] } @$command;
        };
        print STDERR $@;
        POSIX::_exit(127);
    }
    waitpid($child, 0);
    my $exit_code = $? & 127 ? -1 : $? >> 8;
    seek($_, 0, 0) for $output, $errors;
    chomp(my @output = <$output>);
    chomp(my @errors = <$errors>);
    die "$how{errmsg}: @errors\n" if $exit_code && !$how{noerr};
    if ($how{outfunc}) { $how{outfunc}->($_) for @output }
    if ($how{errfunc}) { $how{errfunc}->($_) for @errors }
    return $exit_code;
}

1;

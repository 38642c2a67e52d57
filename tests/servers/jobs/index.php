<?php
// Stores numbers in a file.
$file = fopen('/srv/apache/numbers', 'a');
$number = $_SERVER['QUERY_STRING'];
if ($number === '') {
    readfile('/srv/apache/numbers');
} elseif (flock($file, LOCK_EX) && fwrite($file, "$number\n") && fsync($file)) {
    echo $number;
}
